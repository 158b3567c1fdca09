"""The result of a validation: overall figures, a forest plot by site, calibration, and figures by group."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from fedbucket.learners.evaluation.presentation import plot_calibration
from fedbucket.learners.results.exhibits import CI, Axis, Exhibit, Figure, Mark, Point, Row, Table
from fedbucket.learners.results.intervals import Estimate, around
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.pooling import Pooled
from fedbucket.learners.results.rounding import (
    NOT_GIVEN,
    WITHHELD,
    describe_count,
    format_count,
    format_estimate,
    format_percent,
    format_ratio,
    format_share,
)
from fedbucket.learners.results.stored_tables import parse_field, tables_in, tabulate_estimates
from fedbucket.learners.results.study import Answer, StudyResult
from fedbucket.learners.validation.predictions import event_of, section_of
from fedbucket.learners.validation.results import name_figure
from fedbucket.protocol.documents import Document
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.wording import SPACE, sentence, series, short, some

_LEADING = ("auc", "concordance", "observed_over_expected", "r2", "mean_error")
_RATIOS = ("auc", "concordance", "observed_over_expected", "r2")
_NO_ERROR = {"observed_over_expected": 1.0, "mean_error": 0.0}
_FAR_OFF = 2.0  # factor between observed and expected events, beyond which a site gets a warning
TOO_NARROW = "The intervals take the rows of one person as independent, so they are likely too narrow."


def ignores_persons(settings: FederationSettings) -> bool:
    """Return whether persons can have several rows that the intervals take as independent."""
    return settings.table is not None and settings.table.person is not None and not settings.protects_persons


class RiskGroup(Document):
    """A point of a calibration curve."""

    predicted_from: float
    predicted_below: float
    rows: float
    predicted: float
    observed: Estimate


class Part(Document):
    """The findings of all rows, of a site or of a group."""

    rows: Estimate
    metrics: dict[str, Estimate]
    withheld: dict[str, str]
    unfamiliar_inputs: Estimate | None = None
    calibration: tuple[RiskGroup, ...]


class Validated(Document):
    """The field `validation` of a summary. A site that did not answer has None."""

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
    view = _View(parse_field(Validated, summary["validation"], "validation"), names, notes)
    clipping = [note for note in notes.get("validation", ()) if " clipped at " in note]
    return StudyResult(
        title="Validation",
        answer=view.answer(),
        context=tuple(view.describe_sites()),
        notices=(*view.list_miscalibrated(), *view.list_withheld()),
        exhibits=tuple(view.list_exhibits()),
        details=tuple(view.list_details()),
        methods=(*methods, *clipping),
        main_figures=tabulate_estimates(view.found.overall.metrics | dict.fromkeys(view.found.overall.withheld)),
    )


@dataclass(frozen=True)
class _View:
    """One validation. `notes` are those of the summary's tables, by their names."""

    found: Validated
    names: Names
    notes: Mapping[str, tuple[str, ...]]

    @property
    def leading(self) -> list[str]:
        """The figures that the answer is about, whether given or withheld."""
        overall = self.found.overall
        return [name for name in _LEADING if name in overall.metrics or name in overall.withheld]

    @property
    def interval(self) -> str:
        """What the intervals are called."""
        if ignores_persons(self.names.settings):
            return f"too narrow {CI}"
        return CI

    def answer(self) -> Answer:
        overall = self.found.overall
        rows = describe_count(overall.rows, self.names.nouns)
        given = [name for name in self.leading if name in overall.metrics] or list(overall.metrics)
        if not given:
            return Answer(f"With {rows}, ", "no figure can be given", ".")
        value, interval = _format(given[0], overall.metrics[given[0]], self.interval).split(" ", 1)
        further = "".join(f", and {_phrase(name)} was {_format(name, overall.metrics[name])}" for name in given[1:2])
        return Answer(f"In {rows}, ", f"{_phrase(given[0])} was {value}", f" {interval}{further}.")

    def describe_sites(self) -> Iterator[str]:
        """Yield the range of each leading figure over the sites."""
        for name in self.leading:
            given = {
                site: part.metrics[name] for site, part in self.found.sites.items() if part and name in part.metrics
            }
            if len(given) > 1:
                order = sorted(given, key=lambda site: given[site].value)
                low, high = (f"{_format(name, given[site]).split(' ')[0]} at {site}" for site in (order[0], order[-1]))
                yield f"{sentence(_phrase(name))} ranged from {low} to {high}."

    def list_miscalibrated(self) -> Iterator[Notice]:
        """Yield a warning about the sites whose whole interval is far from 1, which the overall ratio can hide."""
        name = "observed_over_expected"
        far_off = []
        for site, part in self.found.sites.items():
            if part is None or name not in part.metrics:
                continue
            low, high = part.metrics[name].ends
            if high < 1 / _FAR_OFF or low > _FAR_OFF:
                far_off.append(f"{_format(name, part.metrics[name])} at {site}")
        if far_off and len(self.found.sites) > 1:
            yield Notice(
                "miscalibrated", f"The predicted risks are far off: observed over expected was {some(far_off)}."
            )

    def list_withheld(self) -> Iterator[Notice]:
        """Yield why leading figures are missing, overall or at a site."""
        silent = [site for site, part in self.found.sites.items() if part is None]
        if silent:
            yield Notice("missing-sites", f"{series(silent)} did not answer.")
        for name in self.leading:
            places: dict[str, list[str]] = {}
            for place, part in (
                ("overall", self.found.overall),
                *((f"at {s}", p) for s, p in self.found.sites.items()),
            ):
                if part is not None and name in part.withheld:
                    places.setdefault(part.withheld[name], []).append(place)
            for reason, named in places.items():
                yield Notice("withheld", f"{sentence(_phrase(name))} is withheld {series(named)}: {reason}.")

    def list_exhibits(self) -> Iterator[Exhibit]:
        yield self._tabulate("validation", "Performance", {f"Estimate ({self.interval})": self.found.overall})
        yield from (self._tabulate_forest(name, pooled) for name, pooled in self.found.random_effects.items())
        groups = self.found.overall.calibration
        if groups:
            points = [Point(each.predicted, each.observed.value, *each.observed.ends) for each in groups]
            yield Figure(
                "calibration-plot", "Calibration", (plot_calibration(points),), self.notes.get("calibration", ())
            )
        occupied = {name: part for name, part in self.found.groups.items() if part.rows.ends[0] >= 0.5}
        if occupied:
            yield self._tabulate("validation-by-group", "Performance by group", occupied)

    def list_details(self) -> Iterator[Table]:
        if self.found.sites:
            yield self._tabulate("validation-by-site", "Performance by site", self.found.sites)
        sets: dict[str, Mapping[str, Part | None]] = {"": {"": self.found.overall}}
        sets |= {"-by-site": self.found.sites, "-by-group": self.found.groups}
        for suffix, parts in sets.items():
            if any(part and part.calibration for part in parts.values()):
                yield self._tabulate_calibration(f"calibration{suffix}", parts)

    def _tabulate(self, name: str, caption: str, parts: Mapping[str, Part | None]) -> Table:
        overall = self.found.overall
        sizes = (format_count(part.rows, with_margin=True) if part else NOT_GIVEN for part in parts.values())
        figures = sorted([*overall.metrics, *overall.withheld], key=lambda figure: figure not in _LEADING)
        rows = [
            Row(_heading(figure), tuple(_format_cell(figure, part) for part in parts.values())) for figure in figures
        ]
        rows.append(Row(sentence(self.names.nouns), tuple(sizes)))
        if overall.unfamiliar_inputs is not None:
            shares = [part.unfamiliar_inputs if part else None for part in parts.values()]
            cells = (format_percent(share.value) if share else NOT_GIVEN for share in shares)
            rows.append(Row("With unfamiliar inputs", tuple(cells)))
        return Table(name, caption, ("Measure", *parts), tuple(rows), self.notes.get(name, ()))

    def _tabulate_forest(self, name: str, pooled: Pooled | None) -> Table:
        rows = []
        for site, part in self.found.sites.items():
            estimate = part.metrics.get(name) if part else None
            size = format_count(part.rows) if part else NOT_GIVEN
            rows.append(Row(site, (size, _format_cell(name, part)), _mark(estimate)))
        if pooled is not None:
            missing = [site for site, part in self.found.sites.items() if not part or name not in part.metrics]
            if missing:
                label = f"Random-effects mean, without {some(missing)}"
            else:
                label = "Random-effects mean"
            rows.append(Row(label, ("", _format(name, pooled.mean)), _mark(pooled.mean), is_strong=True))
        stem = f"{name.replace('_', '-')}-by-site"
        axis = Axis(
            _heading(name), "log" if name == "observed_over_expected" else "linear", reference=_NO_ERROR.get(name)
        )
        head = ("Site", sentence(self.names.nouns), f"{_heading(name)} ({self.interval})")
        return Table(stem, f"{_heading(name)} by site", head, tuple(rows), self.notes.get(stem, ()), axis, plotted=1)

    def _tabulate_calibration(self, name: str, parts: Mapping[str, Part | None]) -> Table:
        rows = []
        is_private = self.names.settings.guarantee is not None
        for label, part in parts.items():
            groups = part.calibration if part else ()
            if label and groups:
                rows.append(Row(label))
            for group in groups:
                if is_private:
                    size = f"{group.rows:,.0f}"
                else:
                    size = format_count(around(group.rows, 0.0))
                span = f"{100 * group.predicted_from:.3g} to {100 * group.predicted_below:.3g}{SPACE}%"
                cells = (size, format_percent(group.predicted, 1), format_share(group.observed))
                rows.append(Row(span, cells, is_indented=bool(label)))
        head = ("Predicted risk", sentence(self.names.nouns), "Mean predicted", f"Observed ({self.interval})")
        return Table(name, sentence(name.replace("-", " ")), head, tuple(rows), self.notes.get(name, ()))


def _mark(estimate: Estimate | None) -> Mark | None:
    if estimate:
        return Mark(estimate.value, *estimate.ends)
    return None


def _heading(name: str) -> str:
    label = name_figure(name)
    measure, _, threshold = label.partition(" at ")
    if threshold:
        return f"{sentence(measure)} at a risk of {100 * float(threshold):g}{SPACE}%"
    return label if name == "r2" else sentence(label)


def _phrase(name: str) -> str:
    if name == "observed_over_expected":
        return "observed over expected"
    return f"the {name_figure(name).partition(' (')[0]}"


def _format(name: str, estimate: Estimate, interval_name: str = "") -> str:
    if name in _RATIOS:
        return format_ratio(estimate, interval_name)
    is_share = name.startswith(("sensitivity", "specificity")) or name.endswith("_risk")
    return (format_share if is_share else format_estimate)(estimate, interval_name)


def _format_cell(name: str, part: Part | None) -> str:
    if part is None:
        return NOT_GIVEN
    if name in part.metrics:
        return _format(name, part.metrics[name])
    return WITHHELD


def _describe_methods(names: Names) -> Iterator[str]:
    table = names.settings.table
    is_private = names.settings.guarantee is not None
    assert table is not None, "a validation has a schema"
    section = section_of(table)
    if section.model is not None:
        source = f"a fitted {section.model.kind} model"
    else:
        if section.column is None:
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
        outcome += f" up to {short(section.horizon)} {unit}, with the Kaplan-Meier estimate as the observed risk"
    by = ""
    if section.by:
        by = f", overall and by {names.phrase(section.by)}"
    yield f"We validated {source}, without refitting, against {outcome}{by}."
    yield f"Confidence intervals include {'privacy noise, binning and ' if is_private else ''}sampling error."
    if is_binary:
        yield (
            "Proportions have Wilson's intervals, widened to Poisson's limit for counts up to three, "
            "and observed over expected has Poisson's limits where events are few"
            f"{', both extended to include the noise' if is_private else ''}."
        )
    if ignores_persons(names.settings):
        yield TOO_NARROW
    if table.per_site:
        yield (
            "Each site's own figures were shared, and summarised by random effects (DerSimonian and Laird, with the "
            "interval of Hartung and Knapp)."
        )
