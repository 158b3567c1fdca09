"""Convert a validation's findings to the fields `validation` and `tables` of the study's stored summary.

A *figure* is one metric, such as the AUC: either an estimate, or a string that gives the reason why it is withheld.
A *part* is a site or a subgroup. An input is *unfamiliar* if it is missing, an unlisted category, or far outside the
range that the model knows.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from fedbucket.learners.results.intervals import Estimate, estimate_from_bounds
from fedbucket.learners.results.pooling import Pooled, Scale, pool
from fedbucket.learners.results.stored_tables import Cell, ResultTable
from fedbucket.protocol.notices import Notice
from fedbucket.table_models.validation.outcomes import RESULT_DEPENDENT_REASONS, Figure, Findings, PredictionGroup
from fedbucket.wording import capitalize_first, series

_LABELS = {
    "auc": "AUC",
    "brier": "Brier score",
    "r2": "r²",
    "mean_error": "mean error (predicted − observed)",
    "mae": "mean absolute error",
    "rmse": "root mean squared error",
}
_POOLING_SCALES: Mapping[str, Scale] = {
    "auc": "logit",
    "concordance": "logit",
    "observed_over_expected": "log",
    "r2": "identity",
    "mean_error": "identity",
}
_INTERVAL_COLUMNS = ("95 % low", "95 % high")
_EMPTY_CELLS = (None, None, None)  # in place of a value and the two ends of its interval
_ALL_ROWS = ""  # in place of a part's name, for the overall findings
_SUMMARY_LABEL = "random effects"
MAX_UNFAMILIAR = 0.1  # a larger share of rows with unfamiliar inputs causes a warning
_NO_ANSWER = "the site did not answer"


@dataclass(frozen=True)
class ValidationResults:
    """The findings of all rows, by site and by group. A site that did not answer has None.

    Attributes:
        unit: "rows" or "persons".
        notes: sentences that belong below the overall figures.
        caveats: sentences that belong below every table.
    """

    overall: Findings
    sites: Mapping[str, Findings | None]
    groups: Mapping[str, Findings]
    unit: str
    notes: tuple[str, ...]
    caveats: tuple[str, ...] = ()

    def list_warnings(self) -> Iterator[Notice]:
        """Warn of each site with many unfamiliar inputs. If no single site has many, check all rows together."""
        shares = _find_often_unfamiliar(self.sites)
        if not shares:
            shares = _find_often_unfamiliar({_ALL_ROWS: self.overall})
        for part, share in shares.items():
            place = "" if part == _ALL_ROWS else f" at {part}"
            yield Notice(
                "unfamiliar-inputs",
                f"About {100 * share.value:.0f} % of the {self.unit}{place} have an input that is missing, "
                "unlisted or far outside the model's range.",
                remedy="A wrong unit or coding looks like a poor model: `fedbucket predict` "
                "on the site's file names the columns.",
            )

    def to_fields(self) -> dict[str, Any]:
        """Return the fields `validation` and `tables`, which hold the same numbers."""
        pooled: dict[str, Pooled | None] = {}
        if self.sites:
            pooled = {name: self.summarise(name) for name in self.overall.figures if name in _POOLING_SCALES}
        fields = {
            "overall": _to_json(self.overall),
            "sites": {site: _to_json(findings) for site, findings in self.sites.items()},
            "groups": {group: _to_json(findings) for group, findings in self.groups.items()},
            "random_effects": {name: _summary_to_json(summary) for name, summary in pooled.items()},
            "not_in_summary": {name: self._list_missing(name) for name in pooled},
        }
        tables = (table.model_copy(update={"notes": (*self.caveats, *table.notes)}) for table in self._tabulate(pooled))
        return {"validation": fields, "tables": [table.model_dump(mode="json") for table in tables]}

    def _tabulate(self, pooled: Mapping[str, Pooled | None]) -> Iterator[ResultTable]:
        """Yield the overall figures and calibration, the forest plots, and the tables by site and by group."""
        rows = tuple(self._list_figures(self.overall))
        notes = (*self.notes, *self.overall.notes, *_explain_withheld({_ALL_ROWS: self.overall}))
        yield ResultTable(
            name="validation",
            title="Validation",
            columns=("figure", "value", *_INTERVAL_COLUMNS),
            rows=rows,
            notes=notes,
        )
        if self.overall.calibration:
            yield _tabulate_calibration({_ALL_ROWS: self.overall}, self.unit)
        yield from (self._tabulate_forest(name, summary) for name, summary in pooled.items())
        for noun, parts in (("site", self.sites), ("group", self.groups)):
            if parts:
                yield self._tabulate_parts(noun, parts)
            if any(findings and findings.calibration for findings in parts.values()):
                yield _tabulate_calibration(parts, self.unit, noun)

    def _list_figures(self, findings: Findings | None, is_part: bool = False) -> list[tuple[str, Cell, Cell, Cell]]:
        """Return a row per figure. A site or group whose figures are all withheld gets only its size."""
        if findings is None:
            return [(self.unit, *_EMPTY_CELLS)]
        size = findings.rows.within(minimum=0)  # a noised count can be negative
        low, high = size.ends
        rows: list[tuple[str, Cell, Cell, Cell]] = [(self.unit, round(size.value), round(low), round(high))]
        if is_part:
            are_all_withheld = all(isinstance(figure, str) for figure in findings.figures.values())
            if are_all_withheld:
                return rows
        rows += [(name_figure(name), *_cells(figure)) for name, figure in findings.figures.items()]
        if findings.unfamiliar is not None:
            rows.append(("share with unfamiliar inputs", *_cells(findings.unfamiliar)))
        return rows

    def _tabulate_parts(self, noun: str, parts: Mapping[str, Findings | None]) -> ResultTable:
        rows = []
        for part, findings in parts.items():
            rows += [(part, *row) for row in self._list_figures(findings, is_part=True)]
        columns = (noun, "figure", "value", *_INTERVAL_COLUMNS)
        notes = tuple(_explain_withheld(parts))
        return ResultTable(
            name=f"validation-by-{noun}",
            title=f"All figures by {noun}",
            columns=columns,
            rows=tuple(rows),
            notes=notes,
            is_detail=noun == "site",  # a detail is omitted in the terminal
        )

    def _tabulate_forest(self, name: str, summary: Pooled | None) -> ResultTable:
        """Return the forest plot of the figure `name`: a row per site, and one for the random-effects summary."""
        rows = [(site, *_cells(figure)) for site, figure in self._figures_by_site(name).items()]
        summary_cells = _cells(summary.mean) if summary else _EMPTY_CELLS
        rows.append((_SUMMARY_LABEL, *summary_cells))

        # The plot's notes should not explain why other figures are withheld.
        only_this_figure = dict(self.sites)
        for site, findings in self.sites.items():
            if findings:
                only_this_figure[site] = findings._replace(figures={name: findings.figures[name]})

        label = name_figure(name)
        heading = label if name == "r2" else capitalize_first(label)  # the symbol r² stays lower case
        return ResultTable(
            name=f"{name.replace('_', '-')}-by-site",
            title=f"{heading} by site",
            columns=("site", label, *_INTERVAL_COLUMNS),
            rows=tuple(rows),
            notes=(self._describe_summary(name, summary), *_explain_withheld(only_this_figure)),
            chart="forest",
        )

    def _describe_summary(self, name: str, summary: Pooled | None) -> str:
        """Return the note on the heterogeneity between sites, or on why there is no summary."""
        missing = self._list_missing(name)
        missing_by_result = [site for site, reason in missing.items() if reason in RESULT_DEPENDENT_REASONS]
        if missing_by_result:
            sites = series(missing_by_result)
            return f"There is no summary: it would lack {sites} because of the result there, and so be biased."
        if summary is None:
            return "There is no summary: fewer than two sites have this figure."

        scale = ""
        if summary.scale != "identity":
            scale = f" on the {summary.scale} scale"
        note = (
            f"Heterogeneity of {summary.sites} sites: I² = {100 * summary.i_squared:.0f} %, "
            f"τ² = {summary.tau_squared:.3g}{scale}. The summary is their mean, not the figure of the pooled rows. "
            "If the sites' intervals are wide, as with privacy noise, a low I² does not show that the sites agree."
        )
        if missing:
            note += f" It lacks {series(list(missing))}."
        return note

    def _figures_by_site(self, name: str) -> dict[str, Figure]:
        figures = {}
        for site, findings in self.sites.items():
            figures[site] = findings.figures[name] if findings else _NO_ANSWER
        return figures

    def _list_missing(self, name: str) -> dict[str, str]:
        """Return the sites that lack the figure `name`, each with the reason."""
        return {site: figure for site, figure in self._figures_by_site(name).items() if isinstance(figure, str)}

    def summarise(self, name: str) -> Pooled | None:
        """Return a figure's random-effects summary over the sites.

        Returns None if fewer than two sites have the figure. Also returns None if a site lacks it because of its own
        result, such as too few survivors. The mean of the remaining sites would then be biased.
        """
        reasons = self._list_missing(name).values()
        if any(reason in RESULT_DEPENDENT_REASONS for reason in reasons):
            return None
        # If a figure's interval is far from symmetric, `poolable` holds an approximation to pool instead.
        figures = (findings.poolable.get(name, findings.figures[name]) for findings in self.sites.values() if findings)
        pooled = pool([figure for figure in figures if isinstance(figure, Estimate)], _POOLING_SCALES[name])
        if pooled is None:
            return None
        if name == "r2":
            return _cap_interval_at_one(pooled)
        overall = self.overall.figures[name]
        is_approximated = name in self.overall.poolable  # true only for the ratio of observed to expected events
        if is_approximated and isinstance(overall, Estimate):
            return _extend_interval_down(pooled, overall)
        return pooled


def _cap_interval_at_one(pooled: Pooled) -> Pooled:
    """End the interval of a pooled r² at 1, which no r² can exceed."""
    low, high = pooled.mean.ends
    mean = estimate_from_bounds(pooled.mean.value, low, min(high, 1.0))
    return pooled.model_copy(update={"mean": mean})


def _extend_interval_down(pooled: Pooled, overall: Estimate) -> Pooled:
    """Extend the interval of the pooled ratio of observed to expected events to the lower end of `overall`.

    The ratio is pooled on the log scale, where 0 is undefined. Event counts near 0 are therefore increased before
    pooling. If all sites have such counts, the pooled mean is too high.
    """
    low, high = pooled.mean.ends
    overall_low, _ = overall.ends
    mean = estimate_from_bounds(pooled.mean.value, min(low, overall_low), high)
    return pooled.model_copy(update={"mean": mean})


def _find_often_unfamiliar(parts: Mapping[str, Findings | None]) -> dict[str, Estimate]:
    """Return the shares of rows with unfamiliar inputs that significantly exceed `MAX_UNFAMILIAR`."""
    shares = {}
    for part, findings in parts.items():
        if findings and findings.unfamiliar:
            share_low, _ = findings.unfamiliar.ends
            if share_low > MAX_UNFAMILIAR:
                shares[part] = findings.unfamiliar
    return shares


def _tabulate_calibration(parts: Mapping[str, Findings | None], unit: str, noun: str | None = None) -> ResultTable:
    """Return the overall calibration table. With `noun` ("site" or "group"), it has rows for each of `parts`."""
    columns = ["predicted risk", unit, "mean predicted", "observed", *_INTERVAL_COLUMNS]
    if noun:
        columns.insert(0, noun)
    rows: list[tuple[Cell, ...]] = []
    for part, findings in parts.items():
        if findings is None:
            continue
        for group in findings.calibration:
            row = (_name_range(group), round(group.rows), group.predicted, *_cells(group.observed))
            rows.append((part, *row) if noun else row)
    return ResultTable(
        name=f"calibration-by-{noun}" if noun else "calibration",
        title=f"Calibration by {noun}" if noun else "Calibration",
        columns=tuple(columns),
        rows=tuple(rows),
        notes=("Groups whose observed risk is too uncertain are left out. The intervals are for the observed risk.",),
        chart=None if noun else "calibration",
        is_detail=noun is not None,
    )


def _name_range(group: PredictionGroup) -> str:
    return f"{group.predicted_from:.3g} to {group.predicted_below:.3g}"


def name_figure(name: str) -> str:
    """Return a figure's display name, such as "Brier score" for "brier"."""
    return _LABELS.get(name, name.replace("_", " "))


def _cells(figure: Figure) -> tuple[Cell, Cell, Cell]:
    if isinstance(figure, str):
        return _EMPTY_CELLS
    return (figure.value, *figure.ends)


def _explain_withheld(parts: Mapping[str, Findings | None]) -> Iterator[str]:
    """Yield one sentence per reason why figures are withheld."""
    by_reason: dict[str, list[str]] = {}
    for part, findings in parts.items():
        suffix = "" if part == _ALL_ROWS else f" of {part}"
        for reason, subject in _name_withheld(findings).items():
            by_reason.setdefault(reason, []).append(subject + suffix)
    for reason, subjects in by_reason.items():
        yield f"Withheld ({reason}): {'; '.join(subjects)}."


def _name_withheld(findings: Findings | None) -> dict[str, str]:
    """Return, for each reason, a phrase that names the figures withheld for it."""
    if findings is None:
        return {_NO_ANSWER: "all figures"}
    withheld: dict[str, list[str]] = {}
    for name, figure in findings.figures.items():
        if isinstance(figure, str):
            withheld.setdefault(figure, []).append(name_figure(name))
    phrases = {}
    for reason, labels in withheld.items():
        applies_to_all = len(labels) == len(findings.figures)
        if applies_to_all and len(labels) > 1:
            phrases[reason] = "all figures"
        else:
            phrases[reason] = ", ".join(labels)
    return phrases


def _summary_to_json(summary: Pooled | None) -> dict[str, Any] | None:
    return summary.model_dump(mode="json") if summary else None


def _to_json(findings: Findings | None) -> dict[str, Any] | None:
    if findings is None:
        return None
    figures = findings.figures.items()
    return {
        "rows": findings.rows.within(minimum=0).model_dump(),
        "metrics": {name: figure.model_dump() for name, figure in figures if isinstance(figure, Estimate)},
        "withheld": {name: figure for name, figure in figures if isinstance(figure, str)},
        "unfamiliar_inputs": findings.unfamiliar.model_dump() if findings.unfamiliar else None,
        "calibration": [group._asdict() | {"observed": group.observed.model_dump()} for group in findings.calibration],
    }
