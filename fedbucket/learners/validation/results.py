"""The findings of a validation study as tables, and as the field `validation` of its summary."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from fedbucket.learners.results.intervals import Estimate, between
from fedbucket.learners.results.pooling import Pooled, Scale, pool
from fedbucket.learners.results.stored_tables import Cell, ResultTable
from fedbucket.learners.validation.outcomes import BY_RESULT, Figure, Findings, RiskGroup
from fedbucket.protocol.notices import Notice
from fedbucket.wording import series

_LABELS = {
    "auc": "AUC",
    "brier": "Brier score",
    "r2": "r²",
    "mean_error": "mean error (predicted − observed)",
    "mae": "mean absolute error",
    "rmse": "root mean squared error",
}
_POOLED: Mapping[str, Scale] = {
    "auc": "logit",
    "concordance": "logit",
    "observed_over_expected": "log",
    "r2": "identity",
    "mean_error": "identity",
}
_INTERVAL = ("95 % low", "95 % high")
_SUMMARY = "random effects"
MOST_UNFAMILIAR = 0.1
_NO_ANSWER = "the site did not answer"


@dataclass(frozen=True)
class ValidationResults:
    """The findings of all rows, by site and by group. A site that did not answer has None.

    Attributes:
        unit: "rows" or "persons".
        notes: sentences that belong below the overall figures.
        caveats: sentences that belong below every figure.
    """

    overall: Findings
    sites: Mapping[str, Findings | None]
    groups: Mapping[str, Findings]
    unit: str
    notes: tuple[str, ...]
    caveats: tuple[str, ...] = ()

    def list_warnings(self) -> Iterator[Notice]:
        """Yield a warning for each site, or else for all rows, where many inputs are unknown to the model."""
        shares = {f" at {site}": each.unfamiliar for site, each in self.sites.items() if each}
        doubtful = {place: each for place, each in shares.items() if each and each.ends[0] > MOST_UNFAMILIAR}
        if not doubtful and (overall := self.overall.unfamiliar) and overall.ends[0] > MOST_UNFAMILIAR:
            doubtful = {"": overall}
        for place, share in doubtful.items():
            yield (
                Notice(
                    "unfamiliar-inputs",
                    f"About {100 * share.value:.0f} % of the {self.unit}{place} have an input that is missing, "
                    "unlisted or far outside the model's range.",
                    remedy="A wrong unit or coding looks like a poor model: `fedbucket predict` "
                    "on the site's file names the columns.",
                )
            )

    def to_fields(self) -> dict[str, Any]:
        """Return the fields `validation` and `tables`, which hold the same numbers."""
        pooled = {name: self.summarise(name) for name in self.overall.figures if name in _POOLED and self.sites}
        fields = {
            "overall": _to_json(self.overall),
            "sites": {site: each and _to_json(each) for site, each in self.sites.items()},
            "groups": {group: _to_json(each) for group, each in self.groups.items()},
            "random_effects": {name: each and each.model_dump(mode="json") for name, each in pooled.items()},
            "not_in_summary": {name: self._list_missing(name) for name in pooled},
        }
        tables = (table.model_copy(update={"notes": (*self.caveats, *table.notes)}) for table in self._tabulate(pooled))
        return {"validation": fields, "tables": [table.model_dump(mode="json") for table in tables]}

    def _tabulate(self, pooled: Mapping[str, Pooled | None]) -> Iterator[ResultTable]:
        rows = tuple(self._list_figures(self.overall))
        notes = (*self.notes, *self.overall.notes, *_explain({"": self.overall}))
        yield ResultTable(
            name="validation", title="Validation", columns=("figure", "value", *_INTERVAL), rows=rows, notes=notes
        )
        if self.overall.calibration:
            yield _tabulate_calibration({"": self.overall}, self.unit)
        yield from (self._tabulate_forest(name, summary) for name, summary in pooled.items())
        for noun, parts in (("site", self.sites), ("group", self.groups)):
            if parts:
                yield self._tabulate_parts(noun, parts)
            if any(each and each.calibration for each in parts.values()):
                yield _tabulate_calibration(parts, self.unit, noun)

    def _list_figures(self, findings: Findings | None, is_part: bool = False) -> list[tuple[str, Cell, Cell, Cell]]:
        """Return a row per figure. A site or group whose figures are all withheld gets only its size."""
        if findings is None:
            return [(self.unit, None, None, None)]
        size = findings.rows.within(0)
        figures = [(name_figure(name), *_cells(each)) for name, each in findings.figures.items()]
        is_empty = is_part and all(figure[1] is None for figure in figures)
        if findings.unfamiliar is not None:
            figures.append(("share with unfamiliar inputs", *_cells(findings.unfamiliar)))
        return [
            (self.unit, round(size.value), round(size.ends[0]), round(size.ends[1])),
            *([] if is_empty else figures),
        ]

    def _tabulate_parts(self, noun: str, parts: Mapping[str, Findings | None]) -> ResultTable:
        rows = [(part, *row) for part, findings in parts.items() for row in self._list_figures(findings, True)]
        columns = (noun, "figure", "value", *_INTERVAL)
        notes = tuple(_explain(parts))
        return ResultTable(
            name=f"validation-by-{noun}",
            title=f"All figures by {noun}",
            columns=columns,
            rows=tuple(rows),
            notes=notes,
            is_detail=noun == "site",
        )

    def _tabulate_forest(self, name: str, summary: Pooled | None) -> ResultTable:
        rows = [(site, *_cells(each.figures[name] if each else _NO_ANSWER)) for site, each in self.sites.items()]
        missing = self._list_missing(name)
        telling = [site for site, reason in missing.items() if reason in BY_RESULT]
        if telling:
            note = f"There is no summary: it would lack {series(telling)} because of the result there."
        elif summary is None:
            note = "There is no summary: fewer than two sites have this figure."
        else:
            if summary.scale == "identity":
                scale = ""
            else:
                scale = f" on the {summary.scale} scale"
            note = (
                f"Heterogeneity of {summary.sites} sites: I² = {100 * summary.i_squared:.0f} %, "
                f"τ² = {summary.tau_squared:.3g}{scale}. The summary is their mean, not the figure of the pooled rows."
            )
            note += f" It lacks {series(list(missing))}." if missing else ""
        return ResultTable(
            name=f"{name.replace('_', '-')}-by-site",
            title=f"{name_figure(name)[0].upper() if name != 'r2' else 'r'}{name_figure(name)[1:]} by site",
            columns=("site", name_figure(name), *_INTERVAL),
            rows=(*rows, (_SUMMARY, *_cells(summary.mean if summary else ""))),
            notes=(
                note,
                *_explain(
                    {
                        site: each and each._replace(figures={name: each.figures[name]})
                        for site, each in self.sites.items()
                    }
                ),
            ),
            chart="forest",
        )

    def _list_missing(self, name: str) -> dict[str, str]:
        """Return why each site lacks a figure."""
        figures = {site: each.figures[name] if each else _NO_ANSWER for site, each in self.sites.items()}
        return {site: figure for site, figure in figures.items() if isinstance(figure, str)}

    def summarise(self, name: str) -> Pooled | None:
        """Return a figure's random-effects summary; None if it would lack a site because of the result there."""
        if any(reason in BY_RESULT for reason in self._list_missing(name).values()):
            return None
        figures = (each.poolable.get(name, each.figures[name]) for each in self.sites.values() if each)
        pooled = pool([figure for figure in figures if isinstance(figure, Estimate)], _POOLED[name])
        overall = self.overall.figures[name]
        if pooled is None or name not in self.overall.poolable or not isinstance(overall, Estimate):
            return pooled
        # Counts near 0 were raised for their logarithms. If all are that small, the mean is too high.
        mean = between(pooled.mean.value, min(pooled.mean.ends[0], overall.ends[0]), pooled.mean.ends[1])
        return pooled.model_copy(update={"mean": mean})


def _tabulate_calibration(parts: Mapping[str, Findings | None], unit: str, noun: str | None = None) -> ResultTable:
    rows = tuple(
        (*([part] if noun else []), _name_range(group), round(group.rows), group.predicted, *_cells(group.observed))
        for part, findings in parts.items()
        for group in (findings.calibration if findings else ())
    )
    return ResultTable(
        name=f"calibration-by-{noun}" if noun else "calibration",
        title=f"Calibration by {noun}" if noun else "Calibration",
        columns=(*([noun] if noun else []), "predicted risk", unit, "mean predicted", "observed", *_INTERVAL),
        rows=rows,
        notes=("Groups whose observed risk is too uncertain are left out. The intervals are for the observed risk.",),
        chart=None if noun else "calibration",
        is_detail=noun is not None,
    )


def _name_range(group: RiskGroup) -> str:
    return f"{group.predicted_from:.3g} to {group.predicted_below:.3g}"


def name_figure(name: str) -> str:
    """Return a figure's name as people write it."""
    return _LABELS.get(name, name.replace("_", " "))


def _cells(figure: Figure) -> tuple[Cell, Cell, Cell]:
    if isinstance(figure, str):
        return (None, None, None)
    return (figure.value, *figure.ends)


def _explain(parts: Mapping[str, Findings | None]) -> Iterator[str]:
    """Yield one sentence per reason why figures are withheld."""
    by_reason: dict[str, list[str]] = {}
    for part, findings in parts.items():
        withheld: dict[str, list[str]] = {_NO_ANSWER: ["all figures"]} if findings is None else {}
        for name, figure in findings.figures.items() if findings else ():
            if isinstance(figure, str):
                withheld.setdefault(figure, []).append(name_figure(name))
        for reason, labels in withheld.items():
            if findings and len(labels) == len(findings.figures) > 1:
                named = "all figures"
            else:
                named = ", ".join(labels)
            by_reason.setdefault(reason, []).append(named + (f" of {part}" if part else ""))
    yield from (f"Withheld ({reason}): {'; '.join(labels)}." for reason, labels in by_reason.items())


def _to_json(findings: Findings) -> dict[str, Any]:
    figures = findings.figures.items()
    return {
        "rows": findings.rows.within(0).model_dump(),
        "metrics": {name: figure.model_dump() for name, figure in figures if isinstance(figure, Estimate)},
        "withheld": {name: figure for name, figure in figures if isinstance(figure, str)},
        "unfamiliar_inputs": findings.unfamiliar and findings.unfamiliar.model_dump(),
        "calibration": [group._asdict() | {"observed": group.observed.model_dump()} for group in findings.calibration],
    }
