"""Foresee which intervals a private regression will withhold, by fitting it in memory with simulated noise.

The formula in `forecast` knows only the numbers of rows and terms, and the event rate. A rehearsal also meets strong
predictors, rare levels and long tails. It reads the rows, so its findings are shown only to the person who has them.
"""

from collections.abc import Mapping

import numpy as np
from numpy.random import Generator, default_rng  # noqa: TID251 - simulated noise, from which nothing is released
from numpy.typing import NDArray

from fedbucket.learners.prediction.coefficients import format_first_names
from fedbucket.learners.regression.design import Design
from fedbucket.learners.regression.model import RegressionModel
from fedbucket.learners.regression.status import FitStatus, Withheld
from fedbucket.learners.sums.learner import StudyParameters, Total, study_of
from fedbucket.learners.sums.plans import learner_for
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.columns import Columns, Split, read_split

_MAX_VALUES = 1_000_000  # declared rows × terms; a larger study would take too long to rehearse
_RUNS = 3
_REMEDY = (
    "What would help: more rows; a larger ε; merging rare levels; leaving out an input that almost decides the "
    "outcome; exact sums without privacy, if every site accepts them."
)


def warn_of_withholding(settings: FederationSettings, sources: Mapping[str, Source]) -> list[Notice]:
    """Warn if at least half of the intervals of all inputs, or of the main input, are likely to be withheld."""
    study = study_of(settings)
    design = Design(study.table)
    if study.rows * len(design.terms) > _MAX_VALUES:
        return []
    sites = []
    for client, source in sources.items():
        rows = read_split(source, study.table, per_person=settings.protects_persons).training
        sites.append(design.at_site(rows, client))
    is_withheld = foresee_withheld(study, sites)

    slopes = [term for term in design.terms[1:] if not design.is_site_effect(term)]
    slopes = [term for term in slopes if not design.is_site_level(term, is_private=True)]
    main_slopes = [term for term in slopes if len(term) == 1 and term[0].column == design.main_input]
    for terms in (slopes, main_slopes):
        names = [design.name_term(term) for term in terms if is_withheld[design.terms.index(term)]]
        if names and len(names) >= len(terms) / 2:
            sentence = f"Intervals are likely to be withheld for {format_first_names(names)}."
            detail = "They were withheld in rehearsals on these rows, with simulated noise."
            return [Notice("excess-noise", sentence, detail, _REMEDY)]
    return []


def foresee_withheld(study: StudyParameters, sites: list[Columns]) -> NDArray[np.bool_]:
    """Mark the terms that get no interval in most rehearsals. The same rows always give the same forecast."""
    generator = default_rng(0)
    first = rehearse(study, sites, generator)
    if not first.any():  # the usual case, which needs no confirmation
        return first
    others = [rehearse(study, sites, generator) for _ in range(_RUNS - 1)]
    return np.asarray(np.mean([first, *others], axis=0) > 0.5)


def rehearse(study: StudyParameters, sites: list[Columns], generator: Generator) -> NDArray[np.bool_]:
    """Fit the regression once, and mark the terms that get no interval."""
    learner = learner_for(study)
    splits = [Split(training=rows, held_out=rows.take(slice(0))) for rows in sites]
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        noise_sd = study.noise_at(planned.share)
        total = generator.normal(0, noise_sd, planned.size)
        for split in splits:
            total += learner.row_sum(round_, state, split)
        state = learner.advance(round_, state, Total(total, noise_sd))
    model = RegressionModel(study.table, state)
    if model.status != FitStatus.CONVERGED:
        return np.ones(len(model.design.terms), np.bool_)
    return np.array([code != Withheld.GIVEN for code in model.withheld])
