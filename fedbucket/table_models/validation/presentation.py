"""Present a validation's stored summary: overall figures, a forest plot by site, calibration, and figures by group.

A validation measures how well given predictions fit the sites' data. A *figure* is one metric, such as the AUC, whereas
the class `Figure` is a chart. A *part* is a set of rows with its own figures: all rows, one site, or one subgroup.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from fedbucket.learners.results.exhibits import CI, Axis, Exhibit, Figure, Mark, Point, Row, Table
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.pooling import Pooled
from fedbucket.learners.results.rounding import (
    NOT_GIVEN,
    WITHHELD,
    decimals_for,
    decimals_for_ratio,
    describe_count,
    format_count,
    format_estimate,
    format_number,
    format_percent,
    format_ratio,
    format_share,
    format_significant,
)
from fedbucket.learners.results.stored_tables import parse_field, tables_in, tabulate_estimates
from fedbucket.learners.results.study import Answer, StudyResult
from fedbucket.protocol.documents import Document
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.table_models.evaluation.presentation import plot_calibration
from fedbucket.table_models.validation.predictions import event_of, section_of
from fedbucket.table_models.validation.results import name_figure
from fedbucket.wording import SPACE, capitalize_first, format_compact, join_first_few, series

# The result's opening sentence reports the first two of these figures that are available.
_LEADING_FIGURES = ("auc", "concordance", "observed_over_expected", "r2", "mean_error")
_FORMATTED_AS_RATIOS = ("auc", "concordance", "observed_over_expected", "r2")
_IDEAL_VALUES = {"observed_over_expected": 1.0, "mean_error": 0.0}
# A site gets a warning if its observed and expected events significantly differ by more than this factor.
_MISCALIBRATION_FACTOR = 2.0
_REVERSED_BELOW = 0.4  # an AUC or a concordance this low suggests a reversed score, unless its interval includes 0.5
TOO_NARROW = "The intervals take the rows of one person as independent, so they are likely too narrow."


def ignores_persons(settings: FederationSettings) -> bool:
    """Return whether a person can have several rows, although the intervals assume that all rows are independent."""
    return settings.table is not None and settings.table.person is not None and not settings.protects_persons


class RiskGroup(Document):
    """A point of a calibration curve."""

    predicted_from: float
    predicted_below: float
    rows: float
    predicted: float
    observed: Estimate


class Part(Document):
    """The findings of all rows, of a site or of a subgroup.

    Attributes:
        withheld: for each figure that is not in `metrics`, the reason.
        unfamiliar_inputs: the share of the rows with an input unlike the model's training data, such as an outlier.
    """

    rows: Estimate
    metrics: dict[str, Estimate]
    withheld: dict[str, str]
    unfamiliar_inputs: Estimate | None = None
    calibration: tuple[RiskGroup, ...]


class Validated(Document):
    """The field `validation` of a summary.

    Attributes:
        sites: each site's findings; None for a site that did not answer.
        random_effects: by figure, the random-effects summary of the sites' values, if there is one.
        not_in_summary: by figure, the sites that this random-effects summary lacks, each with the reason.
    """

    overall: Part
    sites: dict[str, Part | None]
    groups: dict[str, Part]
    random_effects: dict[str, Pooled | None]
    not_in_summary: dict[str, dict[str, str]] | None = None


def present_validation(settings: FederationSettings, summary: Mapping[str, Any]) -> StudyResult:
    """Return the result in the field `validation` of a summary."""
    names = Names(settings)
    methods = tuple(_describe_methods(names))
    if not summary.get("validation"):
        return StudyResult("Validation", methods=methods)
    notes = {table.name: table.notes for table in tables_in(summary)}
    view = _ValidationView(parse_field(Validated, summary["validation"], "validation"), names, notes)
    # Stored notes are plain text, so the note on clipped errors (from values.py) is recognised by its wording.
    clipping = [note for note in notes.get("validation", ()) if " clipped at " in note]
    clipping_warnings = [Notice("clipped-errors", note) for note in clipping]
    overall = view.findings.overall
    main_figures = overall.metrics | dict.fromkeys(overall.withheld)  # None marks a withheld figure
    pinned = section_of(settings.table).model if settings.table else None
    subject = f"Validation of {pinned.in_words}" if pinned else ""
    return StudyResult(
        title="Validation",
        subject=subject,
        answer=view.answer(),
        context=(*view.describe_sites(), *([f"{subject}."] if subject else [])),
        notices=(*view.list_reversed(), *view.list_miscalibrated(), *view.list_withheld(), *clipping_warnings),
        exhibits=tuple(view.list_exhibits()),
        details=tuple(view.list_details()),
        methods=(*methods, *clipping),
        main_figures=tabulate_estimates(main_figures),
    )


@dataclass(frozen=True)
class _ValidationView:
    """Builds a validation's answer, notices and exhibits. `notes` maps each stored table's name to its notes."""

    findings: Validated
    names: Names
    notes: Mapping[str, tuple[str, ...]]

    @property
    def leading_figures(self) -> list[str]:
        """The names in `_LEADING_FIGURES` that apply to this outcome, including those whose value is withheld."""
        overall = self.findings.overall
        return [name for name in _LEADING_FIGURES if name in overall.metrics or name in overall.withheld]

    @property
    def interval_label(self) -> str:
        """The label of the confidence intervals in headings and sentences."""
        if ignores_persons(self.names.settings):
            return f"too narrow {CI}"
        return CI

    def answer(self) -> Answer:
        """Return the result's opening sentence, which reports up to two figures."""
        overall = self.findings.overall
        rows = describe_count(overall.rows, self.names.nouns)
        reported = [name for name in self.leading_figures if name in overall.metrics] or list(overall.metrics)
        if not reported:
            return Answer(f"With {rows}, ", "no figure can be given", ".")
        first, *others = reported
        # Separate the value from the interval that follows it.
        value, space, ending = _format_figure(first, overall.metrics[first], self.interval_label).partition(" ")
        if others:
            second = others[0]
            ending += f", and {self._phrase_with_horizon(second)} was {_format_figure(second, overall.metrics[second])}"
        return Answer(f"In {rows}, ", f"{self._phrase_with_horizon(first)} was {value}", f"{space}{ending}.")

    def _phrase_with_horizon(self, name: str) -> str:
        section = section_of(self.names.settings.table) if self.names.settings.table else None
        if not (section and section.time and section.horizon) or name == "concordance":  # it uses all follow-up
            return _phrase(name)
        horizon = format_compact(section.horizon)
        unit = self.names.unit(section.time)
        when = f"{horizon} {unit}" if unit else f"{self.names.phrase(section.time)} = {horizon}"
        return f"{_phrase(name)} up to {when}"

    def _estimates_by_site(self, name: str) -> dict[str, Estimate]:
        """Return the estimates of the figure `name`, by site. Sites without an estimate are left out."""
        return {site: part.metrics[name] for site, part in self.findings.sites.items() if part and name in part.metrics}

    def describe_sites(self) -> Iterator[str]:
        """Yield the range of each leading figure over the sites, with a caveat if it may be due to chance or noise."""
        for name in self.leading_figures:
            estimates = self._estimates_by_site(name)
            if len(estimates) > 1:
                lowest, *_, highest = sorted(estimates, key=lambda site: estimates[site].value)
                low, high = _format_extremes(name, estimates[lowest], estimates[highest])
                sentence = f"{capitalize_first(_phrase(name))} ranged from {low} at {lowest} to {high} at {highest}"
                if len(estimates) < len(self.findings.sites):
                    sentence += f", among the {len(estimates)} of {len(self.findings.sites)} sites that have it"
                sentence += "."
                _, top_of_lowest = estimates[lowest].ends
                bottom_of_highest, _ = estimates[highest].ends
                if bottom_of_highest <= top_of_lowest:
                    sentence += " Their intervals overlap."
                yield sentence

    def list_reversed(self) -> Iterator[Notice]:
        """Warn if the predictions rank the rows far worse than chance, overall or at single sites."""
        for name in ("auc", "concordance"):
            sites = [site for site, figure in self._estimates_by_site(name).items() if _is_reversed(figure)]
            if _is_reversed(self.findings.overall.metrics.get(name)):
                place = ""
            elif sites:
                place = f" at {join_first_few(sites)}"
            else:
                continue
            yield Notice(
                "doubtful-column",
                f"{capitalize_first(_phrase(name))} is far below 0.5{place}, so the score may be reversed.",
                remedy="Check which level is the event, and that a higher score means a higher risk of it.",
            )

    def list_miscalibrated(self) -> Iterator[Notice]:
        """Warn of sites where observed over expected is significantly far from 1. The overall ratio can hide them."""
        name = "observed_over_expected"
        far_off = []
        for site, ratio in self._estimates_by_site(name).items():
            low, high = ratio.ends
            if high < 1 / _MISCALIBRATION_FACTOR or low > _MISCALIBRATION_FACTOR:
                far_off.append(f"{_format_figure(name, ratio)} at {site}")
        if far_off and len(self.findings.sites) > 1:  # a single site's ratio is the overall ratio
            yield Notice(
                "miscalibrated",
                f"The predicted risks are far off: observed over expected was {join_first_few(far_off)}.",
            )

    def list_withheld(self) -> Iterator[Notice]:
        """Yield a notice for the sites that did not answer, and one per reason why a figure is withheld.

        This covers the leading figures, and the errors of a numeric outcome.
        """
        missing_sites = [site for site, part in self.findings.sites.items() if part is None]
        if missing_sites:
            yield Notice("missing-sites", f"{series(missing_sites)} did not answer.")

        parts = {"overall": self.findings.overall}
        parts |= {f"at {site}": part for site, part in self.findings.sites.items() if part}
        for name in (*self.leading_figures, "mae", "rmse"):
            places_by_reason: dict[str, list[str]] = {}
            for place, part in parts.items():
                if name in part.withheld:
                    places_by_reason.setdefault(part.withheld[name], []).append(place)
            for reason, affected_places in places_by_reason.items():
                yield Notice(
                    "withheld", f"{capitalize_first(_phrase(name))} is withheld {series(affected_places)}: {reason}."
                )

    def list_exhibits(self) -> Iterator[Exhibit]:
        yield self._tabulate("validation", "Performance", {f"Estimate ({self.interval_label})": self.findings.overall})
        for name, pooled in self.findings.random_effects.items():
            yield self._tabulate_forest(name, pooled)
        risk_groups = self.findings.overall.calibration
        if risk_groups:
            points = [Point(group.predicted, group.observed.value, *group.observed.ends) for group in risk_groups]
            yield Figure(
                "calibration-plot", "Calibration", (plot_calibration(points),), self.notes.get("calibration", ())
            )
        subgroups = {name: part for name, part in self.findings.groups.items() if _clearly_has_rows(part)}
        if subgroups:
            yield self._tabulate("validation-by-group", "Performance by group", subgroups)

    def list_details(self) -> Iterator[Table]:
        if self.findings.sites:
            yield self._tabulate("validation-by-site", "Performance by site", self.findings.sites)
        parts_by_table: dict[str, Mapping[str, Part | None]] = {
            "calibration": {"": self.findings.overall},  # an unnamed part gets no heading
            "calibration-by-site": self.findings.sites,
            "calibration-by-group": self.findings.groups,
        }
        for table_name, parts in parts_by_table.items():
            if any(part and part.calibration for part in parts.values()):
                yield self._tabulate_calibration(table_name, parts)

    def _tabulate(self, name: str, caption: str, parts: Mapping[str, Part | None]) -> Table:
        """Return a table with a row per figure and a column per part."""
        overall = self.findings.overall
        all_figures = [*overall.metrics, *overall.withheld]
        figures = [figure for figure in all_figures if figure in _LEADING_FIGURES]
        figures += [figure for figure in all_figures if figure not in _LEADING_FIGURES]
        rows = []
        for figure in figures:
            cells = tuple(_format_cell(figure, part) for part in parts.values())
            rows.append(Row(_heading(figure), cells))
        sizes = tuple(_format_size(part) for part in parts.values())
        rows.append(Row(capitalize_first(self.names.nouns), sizes))
        if overall.unfamiliar_inputs is not None:
            rows.append(Row("With unfamiliar inputs", tuple(map(_format_unfamiliar, parts.values()))))
        return Table(name, caption, ("Measure", *parts), tuple(rows), self.notes.get(name, ()))

    def _tabulate_forest(self, name: str, pooled: Pooled | None) -> Table:
        """Return the forest plot of the figure `name`: a row per site, and the random-effects mean if there is one."""
        rows = []
        for site, part in self.findings.sites.items():
            estimate = part.metrics.get(name) if part else None
            size = format_count(part.rows) if part else NOT_GIVEN
            rows.append(Row(site, (size, _format_cell(name, part)), _mark(estimate)))
        if pooled is not None:
            missing = [site for site, part in self.findings.sites.items() if not part or name not in part.metrics]
            if missing:
                label = f"Random-effects mean, without {join_first_few(missing)}"
            else:
                label = "Random-effects mean"
            rows.append(Row(label, ("", _format_figure(name, pooled.mean)), _mark(pooled.mean), is_strong=True))
        table_name = f"{name.replace('_', '-')}-by-site"
        axis = Axis(
            _heading(name),
            "log" if name == "observed_over_expected" else "linear",
            reference=_IDEAL_VALUES.get(name),
        )
        head = ("Site", capitalize_first(self.names.nouns), f"{_heading(name)} ({self.interval_label})")
        notes = self.notes.get(table_name, ())
        estimate_cell = 1  # a row's cells are its size and its estimate
        return Table(table_name, f"{_heading(name)} by site", head, tuple(rows), notes, axis, plotted=estimate_cell)

    def _tabulate_calibration(self, name: str, parts: Mapping[str, Part | None]) -> Table:
        """Return the predicted and observed risk in each risk group, under a heading for each named part."""
        rows = []
        is_private = self.names.settings.uses_dp
        for label, part in parts.items():
            risk_groups = part.calibration if part else ()
            if label and risk_groups:
                rows.append(Row(label))
            for group in risk_groups:
                if is_private:
                    size = f"{group.rows:,.0f}"
                else:  # `format_count` marks a small exact count as unsafe to publish
                    exact_count = estimate_from_sd(group.rows, 0.0)
                    size = format_count(exact_count)
                risk_range = f"{100 * group.predicted_from:.3g} to {100 * group.predicted_below:.3g}{SPACE}%"
                cells = (size, format_percent(group.predicted, 1), format_share(group.observed))
                rows.append(Row(risk_range, cells, is_indented=bool(label)))
        head = (
            "Predicted risk",
            capitalize_first(self.names.nouns),
            "Mean predicted",
            f"Observed ({self.interval_label})",
        )
        return Table(name, capitalize_first(name.replace("-", " ")), head, tuple(rows), self.notes.get(name, ()))


def _clearly_has_rows(part: Part) -> bool:
    """Return whether a part is known to have rows. With privacy noise, an empty part can have a positive count."""
    rows_low, _ = part.rows.ends
    return rows_low >= 0.5  # rounds to at least one row


def _format_size(part: Part | None) -> str:
    return format_count(part.rows, with_margin=True) if part else NOT_GIVEN


def _format_unfamiliar(part: Part | None) -> str:
    if part is None or part.unfamiliar_inputs is None:
        return NOT_GIVEN
    return format_percent(part.unfamiliar_inputs.value)


def _mark(estimate: Estimate | None) -> Mark | None:
    if estimate:
        return Mark(estimate.value, *estimate.ends)
    return None


def _heading(name: str) -> str:
    """Return a figure's name as a heading, such as "Sensitivity at a risk of 10 %"."""
    label = name_figure(name)
    measure, _, threshold = label.partition(" at ")
    if threshold:
        return f"{capitalize_first(measure)} at a risk of {100 * float(threshold):g}{SPACE}%"
    return label if name == "r2" else capitalize_first(label)  # r² stays in lower case


def _phrase(name: str) -> str:
    """Return a figure's name for use within a sentence, such as "the AUC"."""
    if name == "observed_over_expected":
        return "observed over expected"
    label, _, _ = name_figure(name).partition(" (")  # without an explanation in brackets
    return f"the {label}"


def _format_figure(name: str, estimate: Estimate, interval_name: str = "") -> str:
    if name in _FORMATTED_AS_RATIOS:
        return format_ratio(estimate, interval_name)
    if name.startswith(("sensitivity", "specificity")) or name.endswith("_risk"):
        return format_share(estimate, interval_name)
    return format_estimate(estimate, interval_name)


def _format_extremes(name: str, lowest: Estimate, highest: Estimate) -> tuple[str, str]:
    """Format two estimates without their intervals, so that rounding does not reverse their order."""
    if name in _FORMATTED_AS_RATIOS:
        decimals = max(decimals_for_ratio(lowest), decimals_for_ratio(highest))
        lower_bound, _ = lowest.ends
        if lower_bound > 0:  # a positive ratio must not print as 0
            decimals = max(decimals, decimals_for(lowest.value))
        return format_number(lowest.value, decimals), format_number(highest.value, decimals)
    return format_significant(lowest.value, 2), format_significant(highest.value, 2)


def _format_cell(name: str, part: Part | None) -> str:
    if part is None:
        return NOT_GIVEN
    if name in part.metrics:
        return _format_figure(name, part.metrics[name])
    return WITHHELD


def _describe_methods(names: Names) -> Iterator[str]:
    """Yield the sentences of the methods paragraph."""
    table = names.settings.table
    is_private = names.settings.uses_dp
    assert table is not None, "a validation has a schema"
    section = section_of(table)
    if section.model is not None:
        source = section.model.in_words
    elif section.column is None:
        source = "a published score"
    else:
        source = f"the predictions in {names.phrase(section.column)}"

    is_binary = len(table.classes) == 2
    if is_binary:
        outcome = names.condition(table.target, table.classes[event_of(table)])
    else:
        outcome = names.phrase(table.target)
    if section.time and section.horizon:
        unit = names.unit(section.time) or f"in the unit of {names.phrase(section.time)}"
        outcome += (
            f" up to {format_compact(section.horizon)} {unit}, with the Kaplan-Meier estimate as the observed risk"
        )
    subgroups = ""
    if section.by:
        subgroups = f", overall and by {names.phrase(section.by)}"
    yield f"We validated {source}, without refitting, against {outcome}{subgroups}."

    if is_private:
        yield "Confidence intervals include privacy noise, binning and sampling error."
    else:
        yield "Confidence intervals include sampling error."
    if is_binary:
        extension = ", both extended to include the noise" if is_private else ""
        yield (
            "Proportions have Wilson's intervals, widened to Poisson's limit for counts up to three, "
            f"and observed over expected has Poisson's limits where events are few{extension}."
        )
    if ignores_persons(names.settings):
        yield TOO_NARROW
    if table.per_site:
        yield (
            "Each site's own figures were shared, and summarised by random effects (DerSimonian and Laird, with the "
            "interval of Hartung and Knapp)."
        )


def _is_reversed(figure: Estimate | None) -> bool:
    if figure is None:
        return False
    _, high = figure.ends
    return figure.value < _REVERSED_BELOW and high < 0.5
