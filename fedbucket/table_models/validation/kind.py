"""Validation studies as a kind of model. Nothing is fitted.

The predictions to validate come from a fitted model, from a column, or from a published formula (a *score*).
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from fedbucket.learners.kind import Description
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.results.partial import qualify_stored, read_missing
from fedbucket.learners.results.stored_notices import store_notices
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.model_file import model_file
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.outsiders import list_counted
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.validation import Score, Steps
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import State
from fedbucket.protocol.weights import layout
from fedbucket.table_models.evaluation.presentation import INCLUDES_SITE
from fedbucket.table_models.sums.learner import StudyParameters, study_of
from fedbucket.table_models.sums.min_rows import SplitBy
from fedbucket.table_models.sums.report_kind import ReportKind
from fedbucket.table_models.sums.row_flow import read_flow
from fedbucket.table_models.validation.learner import ValidationLearner
from fedbucket.table_models.validation.outcomes import Findings
from fedbucket.table_models.validation.predictions import (
    PINNED_MODEL_KEY,
    event_of,
    find_complete,
    list_required,
    load_model,
    open_pinned,
    pack_file,
    section_of,
    unpack_pinned,
)
from fedbucket.table_models.validation.presentation import TOO_NARROW, ignores_persons, present_validation
from fedbucket.table_models.validation.results import ValidationResults
from fedbucket.tables.rows.columns import Columns

MODEL_FILE = "validated.safetensors"
"""The file of the model to validate, beside federation.toml. The settings *pin* this model by its SHA-256."""


class ValidationKind(ReportKind):
    """Compares given predictions with the outcomes of all included rows."""

    site_class = "table_models.validation.site:ValidationSite"
    result_name = "the results of a validation"
    needs_complete_rows = True
    result_fields = ("validation", "row_flow", "tables")
    keeps_full_quorum = True
    init_file = MODEL_FILE
    # How the plan describes each kind of round. "locate" estimates where the predicted values lie, and "fit" measures
    # how well they match the outcomes.
    purposes = {  # noqa: RUF012
        "ranges": "to learn the outcome's range",
        "locate": "to find the predictions' range",
        "fit": "to measure performance",
    }

    @classmethod
    def make_learner(cls, study: StudyParameters) -> ValidationLearner:
        return ValidationLearner(study)

    @classmethod
    def usable_rows(cls, table: Table, rows: Columns) -> Columns:
        return rows.take(find_complete(table, rows))

    def initial_model(self, init: Path | None = None) -> bytes:
        pinned = section_of(self.table).model
        if pinned is None:
            return super().initial_model(init)
        if init is None:
            problem = f"expected the model to validate, as {MODEL_FILE} beside federation.toml or with --init"
            raise SettingsError(self.settings.name, [problem])
        self.load_task()  # only refuses a custom task
        data = init.read_bytes()
        if sha256(data) != pinned.sha256:
            raise SettingsError(str(init), [f"expected the model that the study pins, with SHA-256 {pinned.sha256}"])
        state = {**self.learner.initial_state(), PINNED_MODEL_KEY: pack_file(data)}
        open_pinned(self.table, state, is_private=self.settings.uses_dp)  # validates the model
        return model_file(self.settings, state, {"federation": self.settings.name, "round": "0"})

    def extract_init(self, model: bytes) -> bytes | None:
        if section_of(self.table).model is None:
            return None
        return unpack_pinned(self.table, layout.load(model))

    def describe(self) -> Description:
        """Describe which predictions are compared with which outcome, and what the study discloses."""
        table = self.table
        section = section_of(self.table)
        outcome = repr(table.target)
        if len(table.classes) == 2:
            event = table.classes[event_of(table)]
            outcome += f" = {event!r}{table.note_label(event)}"
        if section.time:
            outcome += f" up to {section.time!r} = {section.horizon:g}"

        details = []
        if section.model is not None:
            source = section.model.in_words
            details.append(
                f"The model is data, not code. Every party gets its file, with SHA-256 {section.model.sha256}."
            )
        elif section.score is not None:
            source = "a published score"
            details.append(f"The score: {_describe_score(section.score)}.")
        else:
            source = f"the column {section.column!r}"
        if len(table.classes) == 2 and section.thresholds:
            thresholds = ", ".join(f"{threshold:g}" for threshold in section.thresholds)
            details.append(f"Rows are also counted above and below the risk thresholds {thresholds}.")
        groups = f", also by {section.by!r}" if section.by else ""
        headline = f"Validation of {source} against {outcome}, on all included rows{groups}"
        notices = (*self.reconstruction_notices, *self.per_site_notices, *self._describe_overlap(self.settings.roster))
        return Description(headline, tuple(details), notices)

    def list_splits(self) -> list[SplitBy]:
        """Return the divisions of the rows whose sizes a site reviews: by group, by outcome, and by both.

        A site's `min_rows` applies in full to each group, and is capped for each outcome (`is_term`). The sizes by both
        are only shown (`is_binding=False`).
        """
        by = section_of(self.table).by
        splits = []
        if by:
            splits.append(SplitBy((by,)))
        if self.table.classes:
            splits.append(SplitBy((self.table.target,), is_term=True))
            if by:
                splits.append(SplitBy((by, self.table.target), is_binding=False))
        return splits

    def read_results(self, store: Store, round_: int) -> dict[str, Any]:
        """Return the summary's fields for the findings, notices and flow of rows; empty if nothing was measured."""
        if not self.is_fitted(store, round_):
            return {}
        state = self.read_state(store, round_)
        learner = ValidationLearner(study_of(self.settings))  # `self.learner` is a wrapper that counts the flow of rows
        overall = learner.report(state)
        sites: dict[str, Findings | None] = {}
        for site, site_state in self.read_site_states(store, round_, state).items():
            sites[site] = None if site_state is None else learner.report_part(overall, site_state)
        group_labels = self._name_groups(learner.groups)
        results = ValidationResults(
            overall=overall,
            sites=sites,
            groups={label: learner.report_part(overall, state, position) for position, label in group_labels.items()},
            unit=self.unit,
            notes=tuple(self._list_notes(state)),
            caveats=(TOO_NARROW,) if ignores_persons(self.settings) else (),
        )

        counted = list_counted(store, self.settings, round_)
        fields = results.to_fields()
        fields["reading"] = f"{self.describe().model}."  # the study's headline, as a sentence
        fields |= store_notices(self._list_notices(state, results, counted))
        used_by_site = {site: findings.rows.within(minimum=0) for site, findings in sites.items() if findings}
        flow = self.describe_rows(store, round_, state, {"used": results.overall.rows.within(minimum=0)}, used_by_site)
        missing = read_missing(flow["row_flow"], "missing")
        tables = [qualify_stored(table, missing, counted) for table in fields["tables"]]
        return fields | flow | {"tables": [*tables, *flow["tables"]]}

    def _list_notices(self, state: State, results: ValidationResults, counted: list[str]) -> list[Notice]:
        notices = [*self._describe_overlap(counted), *results.list_warnings()]
        notices += [Notice("narrow-intervals", caveat) for caveat in results.caveats]
        if section_of(self.table).model:
            model = load_model(unpack_pinned(self.table, state))
            if any(site in counted for site in model.sites):  # the sites with an effect in the model
                notices.append(Notice("includes-site", INCLUDES_SITE))
        # A withheld figure is a string that gives the reason.
        if all(isinstance(figure, str) for figure in results.overall.figures.values()):
            notices.append(Notice("withheld", "Every figure is withheld."))
        return notices

    def present(self, fields: Mapping[str, Any]) -> StudyResult:
        return self.name_sites(present_validation(self.settings, fields), fields)

    def count_fates(self, state: State, known_counts: Mapping[str, Estimate]) -> dict[str, Estimate] | None:
        """Return how many rows were used, and how many were left out for each reason (their *fates*).

        A study without differential privacy also counts the complete rows that got no prediction. They are the
        difference between the usable rows in `state` and the rows that the validation measured, `known_counts["used"]`.
        """
        counts = super().count_fates(state, known_counts)
        flow = read_flow(state)
        if counts is None or flow is None or self.settings.uses_dp:
            return counts
        used = counts.pop("used")  # it is added again below, so that it stays the last key
        lost_rows = round(flow["used"].value - known_counts["used"].value)
        if lost_rows > 0:
            # A time column marks a survival prediction. A Cox model that takes its baseline hazard from the site's rows
            # predicts nothing at a site without an event or without follow-up up to the horizon. The results describe
            # "unpredicted" rows by that cause, so rows that other models cannot score count as "incomplete".
            fate = "unpredicted" if section_of(self.table).time else "incomplete"
            already_counted = counts[fate].value if fate in counts else 0.0
            counts[fate] = estimate_from_sd(lost_rows + already_counted, 0.0)
        return counts | {"used": used}

    def list_flow_columns(self) -> dict[str, list[str]]:
        time = section_of(self.table).time
        columns = super().list_flow_columns()
        if time:
            columns["unpredicted"] = [time, self.table.target]
        return columns

    def list_required_columns(self) -> list[str]:
        return list_required(section_of(self.table))

    def list_clipped_columns(self) -> list[str]:
        return list(self.table.features)

    def _name_groups(self, groups: list[int]) -> dict[int, str]:
        """Return each group's label by its position. `groups` holds indices into the levels of the column `by`."""
        by = section_of(self.table).by
        if by is None:
            return {}
        levels = getattr(self.table.columns[by], "levels", ())
        labels = [level or "(missing)" for level in levels]
        labels.append("(other)")  # a cell that matches no level has the index len(levels)
        return {position: f"{by}: {labels[level_index]}" for position, level_index in enumerate(groups)}

    def _describe_overlap(self, sites: list[str]) -> Iterator[Notice]:
        """Warn if sites of this study trained the pinned model, or if its training sites are unknown."""
        pinned = section_of(self.table).model
        if pinned is None:
            return
        trained_at = pinned.trained_at
        if trained_at is None:
            yield Notice(
                "training-overlap",
                "It is not known which sites trained the model.",
                "Its figures are optimistic at any site that took part in training.",
            )
            return
        overlap = [site for site in sites if site in trained_at]
        if overlap:
            yield Notice(
                "training-overlap",
                f"{', '.join(overlap)} took part in training the model, so figures there may be optimistic.",
            )

    def _list_notes(self, state: State) -> Iterator[str]:
        """Yield the notes below the overall figures."""
        section = section_of(self.table)
        yield f"{self.describe().model}."
        if self.settings.uses_dp:
            yield "Intervals include the privacy noise, the binning and the sampling of rows."
        else:
            yield "Intervals include the sampling of rows."
        if self.settings.protects_persons:
            yield "Each person counts once, however many rows they have."
        if section.time and not self.settings.uses_dp:
            yield "The concordance compares rows within a site and group, over their whole follow-up."
            if section.model is not None and open_pinned(self.table, state, is_private=False).needs_own_rows:
                yield (
                    "A Cox model takes each site's own baseline hazard, so the ratio of observed to expected "
                    "events looks better than it is. A site without an event, or without follow-up up to the horizon, "
                    "enters only the concordance."
                )


def _describe_score(score: Score) -> str:
    parts = [f"link {score.link}", f"intercept {score.intercept:g}"]
    for name, coefficient in score.coefficients.items():
        if isinstance(coefficient, dict):
            by_level = ", ".join(f"{level!r} {value:g}" for level, value in coefficient.items())
            parts.append(f"{name!r}: {by_level}")
        else:
            parts.append(f"{name!r}: {coefficient:g}")
    parts += [f"{name!r}: {_describe_steps(steps)}" for name, steps in score.points.items()]
    if score.risks:
        parts.append(f"risk: {_describe_steps(score.risks)}")
    if score.baseline_survival:
        parts.append(f"baseline survival {score.baseline_survival:g}")
    return "; ".join(parts)


def _describe_steps(steps: Steps) -> str:
    """Describe a step function by each step's value and lower bound: "1 from 65, 2 from 75"."""
    return ", ".join(f"{value:g} from {bound:g}" for bound, value in steps)
