"""The base class of the kinds of model that are fitted from *bounded sums*.

In each round, a site uploads a sum of one vector per row. With differential privacy, that vector's norm is bounded.
A `SumLearner` holds the algorithm, and its *plan* lists the rounds. A `SumKind` connects the learner to the settings,
the model files and the results.
"""

from abc import abstractmethod
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from fedbucket.learners.built_in import BUILT_IN, task_mismatch
from fedbucket.learners.kind import Description, ModelKind
from fedbucket.learners.prediction.table_model import Predictor, TableModel, check_tensors
from fedbucket.learners.results.flow import list_columns
from fedbucket.learners.results.flow_results import describe_flow, read_absences, withhold_flow
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol import keys
from fedbucket.protocol.absences import Absences, MissingSites
from fedbucket.protocol.errors import InvalidTensorFile, SettingsError
from fedbucket.protocol.model_file import TableModelFile, model_file, read_model_file
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.outsiders import read_uncounted
from fedbucket.protocol.public import open_model
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.stores import ANY_SIZE, Store
from fedbucket.protocol.sums import FIT, State, SumRound, Total
from fedbucket.protocol.weights.file import Piece, read_all
from fedbucket.table_models.evaluation.presentation import present_prediction
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.table_models.sums.learner import (
    FITTED_ROUNDS,
    StudyParameters,
    SumLearner,
    count_fitted_rounds,
    study_of,
)
from fedbucket.table_models.sums.min_rows import SplitBy, list_numbers
from fedbucket.table_models.sums.missed_rounds import read_missing_sites
from fedbucket.table_models.sums.per_site import PerSiteLearner, read_sites
from fedbucket.table_models.sums.row_changes import have_rows_changed
from fedbucket.table_models.sums.row_flow import FlowCountingLearner, read_flow
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats
from fedbucket.wording import ranges, series

_RECONSTRUCTION = Notice(
    "reconstruction",
    "This study has no differential privacy.",
    "The coordinator can reconstruct single rows from its exact sums, with inputs and outcome, by choosing the model "
    "that it sends. Neither secure aggregation nor min_rows prevents that.",
)


class SumKind(ModelKind):
    """A built-in model that a `SumLearner` fits. A subclass needs only `make_learner` and `read_predictor`.

    A row's *fate* is that it is used, held out, or left out for a particular reason. The *flow of rows* counts the rows
    with each fate (see `row_flow`).

    Attributes:
        purposes: a phrase for the purpose of each kind of round, used to describe the plan to users.
        needs_complete_rows: whether `usable_rows` may leave out rows.
        counts_own_rows: whether the learner's own sums count the used rows, so that the flow of rows need not count
            them again.
    """

    site_class = "table_models.sums.site:SumSite"
    needs_complete_rows: ClassVar[bool] = False
    counts_own_rows: ClassVar[bool] = False
    result_fields: ClassVar[tuple[str, ...]] = ("evaluation", *ModelKind.result_fields)
    purposes: ClassVar[Mapping[str, str]] = {
        "ranges": "to learn ranges",
        "quantiles": "to locate quantiles",
        "marginals": "to count values",
        "histograms": "to count values",
        "moments": "to standardise columns",
        "gram": "to measure correlations",
        "curves": "to count events",
        "fit": "to fit",
        "evaluation": "to evaluate on held-out rows",
    }

    @classmethod
    @abstractmethod
    def make_learner(cls, study: StudyParameters) -> SumLearner:
        """Return the algorithm; raises SettingsError if the table is too wide for it."""

    @classmethod
    @abstractmethod
    def read_predictor(cls, table: Table, state: State) -> Predictor:
        """Return the predictor that a global model's tensors define."""

    @classmethod
    def usable_rows(cls, table: Table, rows: Columns) -> Columns:
        """Return the rows that the fit uses. The decision on a row must depend only on that row's values.

        For example, a regression uses only complete rows.
        """
        return rows

    @classmethod
    def build_learner(cls, study: StudyParameters) -> SumLearner:
        """Wrap the algorithm of `make_learner`, to count the flow of rows and add any per-site results."""
        learner = cls.make_learner(study)
        if study.table.method == 1:  # the plan and the tensors of this retired method have neither
            return learner
        usable_rows = partial(cls.usable_rows, study.table)
        learner = FlowCountingLearner(learner, usable_rows, counts_used=not cls.counts_own_rows)
        if study.table.per_site:
            return PerSiteLearner(learner)
        return learner

    @cached_property
    def learner(self) -> SumLearner:
        """The algorithm for this federation's settings."""
        return _build_cached_learner(type(self), self.settings.published)

    @property
    def table(self) -> Table:
        """The agreed schema."""
        assert self.settings.table is not None, "a SumKind is chosen by table.model, so there is a table"
        return self.settings.table

    @property
    def plan(self) -> Sequence[SumRound]:
        return self.learner.plan

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        return self.learner.advance(round_, state, total)

    def initial_model(self, init: Path | None = None) -> bytes:
        self.load_task()  # only refuses a custom task
        if init is not None:
            problem = (
                "this table model learns its encoding in its first rounds and cannot start from given weights: leave "
                "out --init and pass --task table, or propose another model with `fedbucket new --model`"
            )
            raise SettingsError(str(init), [problem])
        metadata = {"federation": self.settings.name, "round": "0"}
        return model_file(self.settings, self.learner.initial_state(), metadata)

    def describe(self) -> Description:
        table = self.table
        model = f"{table.task.capitalize()} of {table.target!r} with the {table.model} model"
        if not any(planned.held_out for planned in self.plan):
            return Description(model, notices=self.reconstruction_notices)
        protection = "within ε" if self.settings.uses_dp else "without noise"
        disclosure = f"An evaluation on held-out rows is shared, {protection}."
        return Description(model, disclosures=(disclosure,), notices=self.reconstruction_notices)

    @property
    def reconstruction_notices(self) -> tuple[Notice, ...]:
        """A warning that the parent could reconstruct rows from exact sums; empty with differential privacy."""
        if self.settings.uses_dp:
            return ()
        return (_RECONSTRUCTION,)

    def describe_plan(self) -> str:
        """Return the plan in one sentence."""
        counts = Counter(planned.kind for planned in self.plan)
        purposes = ", ".join(f"{count} {self._name_purpose(kind)}" for kind, count in counts.items())
        noun = "round" if self.settings.total_rounds == 1 else "rounds"
        return f"{self.settings.total_rounds} {noun}: {purposes}"

    def _name_purpose(self, round_kind: str) -> str:
        return self.purposes.get(round_kind, f"for {round_kind}")

    def forecast(self, event_rate: float | None = None) -> Forecast:
        """Forecast the precision if the share `event_rate` of the rows has the outcome; None assumes a typical rate.

        By default, the forecast is empty.
        """
        return Forecast()

    def is_fitted(self, store: Store, round_: int) -> bool:
        model = open_model(store, self.settings.name, round_)
        if FITTED_ROUNDS not in {tensor.name for tensor in model.layout.floating}:
            return False
        (fitted_rounds,) = read_all(model, [Piece(FITTED_ROUNDS, 0, 1)])  # reads only this tensor's single element
        return bool(fitted_rounds > 0)

    def read_results(self, store: Store, round_: int) -> dict[str, Any]:
        file = self._read_file(store, round_)
        model = self.load(file, self._name_in_errors)
        if not model.is_fitted:
            return model.results
        held_out_count = getattr(model.evaluation, "row_count", None)  # an `Estimate`; None without an evaluation
        known_counts = {}
        if held_out_count and file.find_missing("evaluation") == file.find_missing(FIT):  # the flow adds them up
            known_counts["held_out"] = held_out_count
        flow = self.describe_rows(store, round_, file.state, known_counts)
        results = model.results
        tables = [*results.get("tables", ()), *flow["tables"]]
        uncalibrated = {"uncalibrated": True} if self.lacks_calibration(file.state) else {}
        return {**results, **flow, **uncalibrated, "tables": tables}

    def lacks_calibration(self, state: State) -> bool:
        """Return whether the plan calibrates the predictions after the fit, and no such round was completed."""
        return False

    def present(self, fields: Mapping[str, Any]) -> StudyResult:
        """Return the evaluation and the effects, with the tables that `read_results` has stored."""
        method = self.describe_fit(Names(self.settings), is_calibrated=not fields.get("uncalibrated"))
        return present_prediction(self.settings, fields, method)

    def describe_fit(self, names: Names, is_calibrated: bool) -> str:
        """Return how the model was fitted, for the methods paragraph."""
        return f"We fitted the {self.table.model} model of {names.phrase(self.table.target)} on {names.list_inputs()}."

    def describe_rounds(self) -> str:
        rounds: dict[str, list[int]] = {}
        for number, planned in enumerate(self.plan, start=1):
            rounds.setdefault(self._name_purpose(planned.kind), []).append(number)
        phrases = [f"{purpose} ({ranges(numbers)})" for purpose, numbers in rounds.items()]
        return f"Planned rounds by purpose: {series(phrases)}."

    def describe_rows(
        self,
        store: Store,
        round_: int,
        state: State,
        known_counts: Mapping[str, Estimate],
        used: Mapping[str, Estimate | None] | None = None,
    ) -> dict[str, Any]:
        """Return the flow of rows and the missing sites of global model `round_`, as fields of summary.json.

        Args:
            known_counts: row counts that the kind's results already contain, keyed by fate, such as "held_out".
            used: with per-site results, each site's used rows; None for a site that did not answer.
        """
        used = used or {}
        sites = {}
        outsiders = read_uncounted(store, self.settings, round_)
        for site, site_state in read_sites(state, self.settings.roster).items():
            used_rows = used.get(site)
            if site_state is not None and used_rows is not None:
                known_site_counts = {"used": used_rows}
                sites[site] = self.count_fates(site_state, known_site_counts) or known_site_counts

        absences = read_absences(store, self.settings, self.plan, round_)
        rows_changed = False
        if absences is not None:
            # A change of rows is detected by comparing the fitting rounds' row counts, which an absence also lowers.
            has_missed_fitting_round = any("fitting" in purposes for purposes in absences.missed.values())
            if not has_missed_fitting_round:
                rows_changed = have_rows_changed(store, self.settings.name, self.plan, round_, state)
        counts = self.count_fates(state, known_counts)
        columns = self.list_flow_columns()
        describe = partial(
            describe_flow,
            self.settings,
            counts,
            absences,
            columns=columns,
            sites=sites,
            rows_changed=rows_changed,
            outsiders=outsiders,
        )
        missing = self.find_missing_from_counts(store, round_)
        if missing is None or absences is None or self.is_result_without(missing, absences):
            return describe(missing=missing)
        if counts is None:
            return describe()
        return withhold_flow(self.settings, describe(), missing, outsiders)

    def read_site_states(self, store: Store, round_: int, state: State) -> dict[str, State | None]:
        """Return `read_sites` of global model `round_`, for the sites that the study started with."""
        outsiders = read_uncounted(store, self.settings, round_)
        states = read_sites(state, self.settings.roster)
        return {site: site_state for site, site_state in states.items() if site not in outsiders}

    def find_missing_from_counts(self, store: Store, round_: int) -> MissingSites | None:
        """Return the sites that are missing from the last fitting round, which counts the rows of model `round_`."""
        absences, missing_by_kind = self._read_attendance(store, round_)
        return missing_by_kind.get(FIT, absences.find_missing("fitting"))

    def is_result_without(self, missing: MissingSites, absences: Absences) -> bool:
        """Return whether the result lacks the same sites as the counts of rows, so that these may stand beside it."""
        return missing == absences.find_missing_from_fit()

    def _read_attendance(self, store: Store, round_: int) -> tuple[Absences, dict[str, MissingSites | None]]:
        """Return the fields `absences` and `missing_by_kind` of global model `round_`, as far as they are known."""
        absences = read_absences(store, self.settings, self.plan, round_) or Absences()
        if not absences.missed:
            return absences, {}
        return absences, read_missing_sites(store, self.settings, self.plan, round_)

    def count_fates(self, state: State, known_counts: Mapping[str, Estimate]) -> dict[str, Estimate] | None:
        """Return the number of rows with each fate. The `known_counts` override the counts in `state`.

        Returns None if the study does not count the flow of rows.
        """
        counts = read_flow(state)
        if counts is None:
            return None
        if not self.needs_complete_rows:
            del counts["incomplete"]
        return counts | dict(known_counts)

    def list_flow_columns(self) -> dict[str, list[str]]:
        """Map each reason for leaving out a row to the columns that can cause it."""
        return list_columns(self.settings, self.list_required_columns())

    def list_required_columns(self) -> list[str]:
        """Return the columns without which `usable_rows` drops a row; by default, the encoder's input, if any."""
        return self.table.embedded

    def read_model(self, store: Store, round_: int) -> TableModel:
        """Return global model `round_`; raises InvalidTensorFile if it is damaged."""
        return self.load(self._read_file(store, round_), self._name_in_errors)

    @property
    def _name_in_errors(self) -> str:
        return f"the model of {self.settings.name}"

    def _read_file(self, store: Store, round_: int) -> TableModelFile:
        data = store.read(str(keys.Model(self.settings.name, round_)), limit=ANY_SIZE)
        file = read_model_file(data, self._name_in_errors)
        if file is None:
            raise InvalidTensorFile(f"{self._name_in_errors}: expected a schema in its metadata, found none")
        absences, missing_by_kind = self._read_attendance(store, round_)
        return replace(file, absences=absences, missing_by_kind=missing_by_kind)

    @classmethod
    def load(cls, file: TableModelFile, source: str) -> TableModel:
        # The shapes of the "model." tensors depend only on the table, so the other parameters are placeholders.
        initial = cls.make_learner(StudyParameters(file.table, rounds=1, rows=1, noise_sd=0.0)).initial_state()
        shapes = {name: tensor.shape for name, tensor in initial.items() if name.startswith("model.")}
        check_tensors(file, shapes, source)
        predictor = cls.read_predictor(file.table, file.state)
        return TableModel(predictor, file.privacy, is_fitted=count_fitted_rounds(file.state) > 0)

    def mark_rows(self, rows: Columns, client: str) -> Columns:
        """Label training rows with their client, if the model's sums depend on the site.

        For example, a regression with site effects must know which site's effect applies to the rows.
        """
        return rows

    def summarize_block(self, rows: Columns) -> Floats:
        """Return counts over one block of a large table. Their total over all blocks is passed to `mark_block`.

        A large table is summed one block of rows at a time, but a fit without noise may need a fact about the whole
        table. For example, a regression with site effects must know whether the site's outcome varies. This method
        counts the outcomes, and `mark_block` attaches the answer to each block. By default, nothing is counted.
        """
        return np.zeros(0)

    def mark_block(self, rows: Columns, summary: Floats) -> Columns:
        """Attach facts about the whole table to a block's training rows. `summary` totals `summarize_block`.

        For example, a regression marks the rows with `OUTCOME_VARIES` if the site has both zero and non-zero responses.
        """
        return rows

    def localize(self, model: Predictor, client: str) -> Predictor:
        """Return the model that predicts for a client's own rows.

        For example, an additive model with site effects applies that client's effect.
        """
        return model

    def list_splits(self) -> list[SplitBy]:
        """Return the groupings by which the sums are broken down. A client's `min_rows` applies to each group.

        By default, each numeric or date input of a model defines one group: the rows that have a value in that column.
        """
        numeric_inputs = list_numbers(self.table.features) if self.has_model else []
        # `is_term` caps `min_rows`, because these groups get no published figures of their own.
        return [SplitBy(columns=(), is_term=True, number=name) for name in numeric_inputs]

    def count_summed_rows(self, rows: Columns) -> int:
        """Return how many of the rows enter a sum."""
        return len(self.usable_rows(self.table, rows))

    def load_task(self) -> None:
        """Load nothing, because the model is built in; raises TaskError if a custom task was given."""
        if self.task is not None and self.task not in BUILT_IN.values():
            task_name = str(self.task) if isinstance(self.task, Path) else "the given functions"
            raise task_mismatch(self.settings, task_name)


@lru_cache(maxsize=8)  # the learner is needed in every step of every round
def _build_cached_learner(kind: type[SumKind], settings: bytes) -> SumLearner:
    return kind.build_learner(study_of(FederationSettings.from_bytes(settings, "federation.json")))
