"""Find the inputs of a new regression that are collinear with its site effects, which give each site an intercept.

A term is *aliased* if it is constant, or a linear combination of other terms.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import State
from fedbucket.table_models.regression.coefficients import format_first_names
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.families import response_of
from fedbucket.tables.blocks.streaming import StoredRows
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

# An eigenvalue of the terms' covariance counts as 0 below this. Each term is scaled to variance 1 over all sites.
_SINGULAR_EIGENVALUE = 1e-10
_ALIASED_SHARE = 1e-6  # a term is aliased if its squared projection on the covariance's null space exceeds this
_UNADJUSTED = "The model is not adjusted for site, so differences between sites can confound its estimates."


def find_inseparable_inputs(table: Table, sites: Sequence[StoredRows]) -> list[str]:
    """Return the inputs that would become collinear with the site effects, such as a hospital's number of beds.

    Such an input has a term that can be estimated from the pooled rows, but not from comparisons within sites.
    """
    design = Design(table)
    if len(sites) < 2 or not design.inputs:
        return []

    # Centre the numeric inputs on their means over all sites. `design.matrix` reads the centres from `state`.
    rows_by_site = Counter[StoredRows]()
    input_sums = np.zeros(len(design.numbers))
    for site in sites:
        for chunk in _read_chunks(design, [site]):
            rows_by_site[site] += len(chunk)
            input_sums += [np.nan_to_num(design.values_of(name, chunk.values)).sum() for name in design.numbers]
    if len(rows_by_site) < 2:  # a site without complete rows has no entry
        return []
    state = design.initial_state()
    state["design.centres"] = input_sums / rows_by_site.total()

    term_sums_by_site = {}
    for site in rows_by_site:
        term_sums_by_site[site] = sum(
            design.matrix(state, chunk.values).sum(axis=0) for chunk in _read_chunks(design, [site])
        )

    def scatter(group: Sequence[StoredRows]) -> Floats:
        """Return the scatter matrix, Σ (x − mean)·(x − mean)ᵀ, over the rows of a group of sites."""
        term_sums = sum(term_sums_by_site[site] for site in group)
        rows_in_group = sum(rows_by_site[site] for site in group)
        means = term_sums / rows_in_group
        centred = (design.matrix(state, chunk.values) - means for chunk in _read_chunks(design, group))
        return np.asarray(sum(matrix.T @ matrix for matrix in centred))

    pooled_scatter = scatter(list(rows_by_site))
    within_scatter = np.zeros_like(pooled_scatter)
    for site, row_count in rows_by_site.items():
        if _is_informative(design, state, site, row_count):
            within_scatter += scatter([site])

    sums_of_squares = np.diag(pooled_scatter)
    is_aliased_within_sites = _find_aliased(within_scatter, sums_of_squares)
    is_aliased_when_pooled = _find_aliased(pooled_scatter, sums_of_squares)
    is_inseparable = is_aliased_within_sites & ~is_aliased_when_pooled
    inseparable_factors = chain.from_iterable(design.terms[index] for index in np.flatnonzero(is_inseparable))
    return sorted({design.source(factor.column) for factor in inseparable_factors})


def has_site_level_groups(table: Table, sites: Sequence[StoredRows]) -> bool:
    """Return whether survival curves are grouped by a column that has only one level at each site."""
    if table.survival is None or table.survival.group is None or len(sites) < 2:
        return False
    group = table.survival.group
    listed_levels = set(table.included_levels(group))
    for site in sites:
        levels: set[int] = set()
        for rows in site:
            levels.update(np.unique(rows.values[group]).tolist())
        if len(levels & listed_levels) > 1:
            return False
    return True


def _read_chunks(design: Design, sites: Sequence[StoredRows]) -> Iterator[Columns]:
    for site in sites:
        for rows in site:
            yield from design.complete_rows(rows).chunks()


def _is_informative(design: Design, state: State, site: StoredRows, row_count: int) -> bool:
    """Return whether a site's rows carry information on the slopes.

    They do not if the site has no events or, in a logistic regression, only events. Its own intercept would then fit
    them perfectly. In a linear regression, every site counts as informative.
    """
    if design.table.family == "gaussian":
        return True
    events = 0
    for chunk in _read_chunks(design, [site]):
        events += int(np.count_nonzero(response_of(design, state, chunk.values)))
    has_only_events = design.table.family == "binomial" and events == row_count
    return events > 0 and not has_only_events


def _find_aliased(scatter: Floats, sums_of_squares: Floats) -> NDArray[np.bool_]:
    """Mark the terms that are constant, or linear combinations of other terms, according to a scatter matrix.

    Args:
        sums_of_squares: each term's centred sum of squares over all sites. It scales the matrix, so that the result
            does not depend on the terms' units. It is 0 for a constant term, which is left unscaled.
    """
    scales = np.sqrt(np.where(sums_of_squares > 0, sums_of_squares, 1.0))
    eigenvalues, eigenvectors = np.linalg.eigh(scatter / np.outer(scales, scales))
    null_space = eigenvectors[:, eigenvalues < _SINGULAR_EIGENVALUE]  # shape (terms, terms − rank)
    return np.asarray(np.square(null_space).sum(axis=1) > _ALIASED_SHARE)


def warn_of_inseparable(inputs: Sequence[str], is_adjusted: bool) -> Notice:
    """Return the warning about inputs that are collinear with site.

    Args:
        is_adjusted: whether the model adjusts for site.
    """
    names = format_first_names([repr(name) for name in inputs])
    cause = f"{names} cannot be separated from site, as when an input is constant within sites."
    if is_adjusted:
        return Notice("withheld", cause, "Such terms will have no estimate.")
    detail = f"{cause} Such terms will have no interval or p value."
    return Notice("site-confounding", _UNADJUSTED, detail, "To adjust for site, leave out --no-site-effects.")
