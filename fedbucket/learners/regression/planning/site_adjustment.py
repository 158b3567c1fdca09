"""Whether a new regression can have the site effects that it gets by default."""

from collections import Counter
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.prediction.coefficients import list_some
from fedbucket.learners.regression.design import MAX_TERMS, Design
from fedbucket.learners.regression.families import response_of
from fedbucket.learners.regression.planning.forecast import forecast_regression
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.tables.blocks.streaming import StoredRows
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

_SINGULAR = 1e-10  # eigenvalue of the terms' covariance, scaled by their variances over all sites
_UNADJUSTED = "The model is not adjusted for site, so differences between sites can confound its estimates."


def find_inseparable_inputs(table: Table, sites: Sequence[StoredRows]) -> list[str]:
    """Return the inputs with a term that the pooled rows determine, but the comparisons within sites do not."""
    design = Design(table)
    if len(sites) < 2 or not design.inputs:
        return []

    def read_chunks(*chosen: StoredRows) -> Iterator[Columns]:
        return (chunk for site in chosen for rows in site for chunk in design.complete_rows(rows).chunks())

    sizes = Counter[StoredRows]()
    sums = np.zeros(len(design.numbers))
    for site in sites:
        for chunk in read_chunks(site):
            sizes[site] += len(chunk)
            sums += [np.nan_to_num(design.values_of(name, chunk.values)).sum() for name in design.numbers]
    if len(sizes) < 2:
        return []
    state = design.initial_state()
    state["design.centres"] = sums / sizes.total()
    totals = {site: sum(design.matrix(state, each.values).sum(axis=0) for each in read_chunks(site)) for site in sizes}

    def scatter(*chosen: StoredRows) -> Floats:
        means = sum(totals[site] for site in chosen) / sum(sizes[site] for site in chosen)
        centred = (design.matrix(state, chunk.values) - means for chunk in read_chunks(*chosen))
        return np.asarray(sum(each.T @ each for each in centred))

    def is_informative(site: StoredRows) -> bool:
        events = sum(int(np.count_nonzero(response_of(design, state, each.values))) for each in read_chunks(site))
        return table.family == "gaussian" or (events > 0 and not (table.family == "binomial" and events == sizes[site]))

    total = scatter(*sizes)
    within = sum((scatter(site) for site in sizes if is_informative(site)), np.zeros_like(total))
    lost = _find_aliased(within, np.diag(total)) & ~_find_aliased(total, np.diag(total))
    return sorted({design.source(factor.column) for index in np.flatnonzero(lost) for factor in design.terms[index]})


def _find_aliased(scatter: Floats, variances: Floats) -> NDArray[np.bool_]:
    scales = np.sqrt(np.where(variances > 0, variances, 1.0))
    values, vectors = np.linalg.eigh(scatter / np.outer(scales, scales))
    return np.asarray(np.square(vectors[:, values < _SINGULAR]).sum(axis=1) > 1e-6)


def warn_of_inseparable(inputs: Sequence[str], is_adjusted: bool) -> Notice:
    """Return what follows from inputs that cannot be separated from site."""
    cause = (
        f"{list_some([*map(repr, inputs)])} cannot be separated from site, as when an input is constant within sites."
    )
    if is_adjusted:
        return Notice("withheld", cause, "Such terms will have no estimate.")
    return Notice("site-confounding", _UNADJUSTED, cause, "To adjust for site, choose other inputs.")


def find_obstacle(settings: FederationSettings, event_rate: float | None) -> Notice | None:
    """Return why a study should do without the site effects that it has; None if it can afford them."""
    table = settings.table
    if table is None or not table.regression.site_effects:
        return None
    try:
        _ = Design(table).terms
    except SettingsError:
        cause = f"With an intercept per site, it would have more than {MAX_TERMS} terms."
        return Notice("site-confounding", _UNADJUSTED, cause, "Choose fewer inputs.")
    if any(notice.code == "excess-noise" for notice in forecast_regression(settings, event_rate).notices):
        cause = "With an intercept per site, its intervals would probably be withheld."
        remedy = 'Choose fewer inputs or a larger ε. If the study will have more rows, set site_effects = "auto".'
        return Notice("site-confounding", _UNADJUSTED, cause, remedy)
    return None
