"""Forecast a private regression's intervals, by fitting it in memory with simulated noise and without any.

The formula in `forecast` knows only the numbers of rows and terms, and the event rate. A rehearsal also meets strong
predictors, rare levels and long tails. It reads the rows, so its findings are shown only to the person who has them.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from statistics import median

from numpy.random import Generator, default_rng  # noqa: TID251 - simulated noise, from which nothing is released

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.tables.regression import EXACT_ROUNDS, WITHHOLDING_VERSION
from fedbucket.table_models.regression.coefficients import format_first_names
from fedbucket.table_models.regression.design import Design, Term
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.planning.specification import change_section
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.table_models.sums.learner import StudyParameters, Total, study_of
from fedbucket.table_models.sums.plans import learner_for
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.columns import Columns, Split, read_split

_MAX_VALUES = 1_000_000  # declared rows × terms; a larger study would take too long to rehearse
_RUNS = 3
_NOTABLE_RATIO = 2  # a second width is stated if it differs from the typical one by this factor
_REMEDY = (
    "What would help: more rows; a larger ε; merging rare levels; leaving out an input that almost decides the "
    "outcome; exact sums without privacy, if every site accepts them."
)


def rehearse_regression(settings: FederationSettings, sources: Mapping[str, Source]) -> Forecast:
    """Return the intervals' width on these files, or a warning that they are likely to be withheld.

    The forecast is empty if the study is too large to rehearse, or if an exact fit has no interval to compare with.
    """
    study = study_of(settings)
    design = Design(study.table)
    if study.rows * len(design.terms) > _MAX_VALUES:
        return Forecast()
    sites = []
    for client, source in sources.items():
        rows = read_split(source, study.table, per_person=settings.protects_persons).training
        sites.append(design.at_site(rows, client))
    errors = collect_errors(study, sites)

    slopes = [term for term in design.terms[1:] if not design.is_site_effect(term)]
    slopes = [term for term in slopes if not design.is_site_level(term, is_private=True)]
    warning = _warn_of_withholding(design, slopes, errors)
    if warning is not None:
        return Forecast(notices=(warning,))

    exact_errors = rehearse(_without_noise(study), sites, default_rng(0))
    names = [name for name in map(design.name_term, slopes) if name in errors and name in exact_errors]
    if not names:
        return Forecast()
    widths = {name: [error / exact_errors[name] for error in errors[name]] for name in names}
    return Forecast(_describe_widths(widths))


def _warn_of_withholding(design: Design, slopes: Sequence[Term], with_intervals: Collection[str]) -> Notice | None:
    """Warn if at least half of the intervals of all inputs, or of the main input, were withheld."""
    main_slopes = [term for term in slopes if len(term) == 1 and term[0].column == design.main_input]
    for terms in (slopes, main_slopes):
        names = [name for name in map(design.name_term, terms) if name not in with_intervals]
        if names and len(names) >= len(terms) / 2:
            sentence = f"Intervals are likely to be withheld for {format_first_names(names)}."
            detail = "They were withheld in rehearsals on these rows, with simulated noise."
            return Notice("excess-noise", sentence, detail, _REMEDY)
    return None


def _describe_widths(widths: Mapping[str, Sequence[float]]) -> str:
    """Return the forecast, from each term's widths in the rehearsals as multiples of its exact width.

    With a long tail, the noise can change a width several times over. So each term counts with its largest width.
    """
    largest = {name: max(by_run) for name, by_run in widths.items()}
    typical = median(largest.values())
    typical_at_best = median(min(by_run) for by_run in widths.values())
    widest_term = max(largest, key=lambda name: largest[name])

    sentence = f"Expect intervals about {_format_width(typical)} times as wide as those of an exact study"
    if typical >= _NOTABLE_RATIO * typical_at_best:
        sentence += f", or {_format_width(typical_at_best)} times with lucky noise"
    text = f"{sentence}. That comes from rehearsals, and holds only for these files."
    if largest[widest_term] >= _NOTABLE_RATIO * typical:
        text += f" For {widest_term!r}, it was {_format_width(largest[widest_term])} times."
    return text


def _format_width(width: float) -> str:
    return f"{width:.1f}" if width < 10 else f"{width:.0f}"


def _without_noise(study: StudyParameters) -> StudyParameters:
    """Return the exact study of the same terms. Its version keeps the other estimates if a term is collinear."""
    table = change_section(study.table, version=WITHHOLDING_VERSION)
    return replace(study, table=table, rounds=EXACT_ROUNDS, noise_sd=0.0)


def collect_errors(study: StudyParameters, sites: list[Columns]) -> dict[str, list[float]]:
    """Return the standard errors of each term that has one in most rehearsals. The same rows give the same errors."""
    generator = default_rng(0)
    errors_by_term: dict[str, list[float]] = {}
    for _ in range(_RUNS):
        for name, error in rehearse(study, sites, generator).items():
            errors_by_term.setdefault(name, []).append(error)
    return {name: errors for name, errors in errors_by_term.items() if len(errors) > _RUNS / 2}


def rehearse(study: StudyParameters, sites: list[Columns], generator: Generator) -> dict[str, float]:
    """Fit the regression once, and return the standard error of each term that gets an interval, by its name."""
    learner = learner_for(study)
    splits = [Split(training=rows, held_out=rows.take(slice(0))) for rows in sites]
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        noise_sd = study.noise_at(planned.share)
        total = generator.normal(0, noise_sd, planned.size)
        for split in splits:
            total += learner.row_sum(round_, state, split)
        state = learner.advance(round_, state, Total(total, noise_sd))
    coefficients = estimate(RegressionModel(study.table, state)).coefficients
    return {row.term: row.standard_error for row in coefficients if row.standard_error}
