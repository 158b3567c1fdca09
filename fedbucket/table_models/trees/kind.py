"""Boosted trees as a kind of model."""

from collections.abc import Mapping
from typing import Any, ClassVar

from fedbucket.learners.kind import Description
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.stored_notices import read_notices, store_notices
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import State
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.table_models.trees.learner import TreesLearner
from fedbucket.table_models.trees.model import BoostedTrees, read_schedule
from fedbucket.table_models.trees.table_model import TreesTableModel, load_trees
from fedbucket.wording import series

RECONSTRUCTION = Notice(
    "reconstruction",
    "Boosted trees have no differential privacy.",
    "From their exact sums the coordinator can reconstruct single rows, with inputs and label. Neither secure "
    "aggregation nor min_rows prevents that.",
)


class TreesKind(SumKind):
    """Gradient-boosted trees for classification and regression."""

    default_rounds = 26  # the two binning and two evaluation rounds bring the total to 30
    keeps_full_quorum = True  # with secure aggregation, `fedbucket start` keeps a quorum of all sites
    stored_models: ClassVar[Mapping[str, type[TableModel]]] = {"trees": TreesTableModel}
    purposes = {**SumKind.purposes, "grid": "to find the value ranges", "zoom": "to place bins"}  # noqa: RUF012

    @classmethod
    def make_learner(cls, study: StudyParameters) -> TreesLearner:
        return TreesLearner(study)

    @classmethod
    def read_predictor(cls, table: Table, state: State) -> BoostedTrees:
        return BoostedTrees.from_state(table, read_schedule(table, state), state)

    @classmethod
    def load(cls, file: TableModelFile, source: str) -> TableModel:
        return load_trees(file, source)

    @classmethod
    def refuse_too_wide(cls, table: Table) -> None:
        # The learner's constructor does the check.
        TreesLearner(StudyParameters(table, cls.default_rounds, rows=1, noise_sd=0.0))

    def describe(self) -> Description:
        model = f"{self.table.task.capitalize()} of {self.table.target!r} with boosted trees"
        return super().describe()._replace(model=model)

    @property
    def reconstruction_notices(self) -> tuple[Notice, ...]:
        return (RECONSTRUCTION,)

    def describe_fit(self, names: Names, is_calibrated: bool) -> str:
        return (
            f"We fitted gradient-boosted trees of {names.phrase(self.table.target)} on {names.list_inputs()}, from "
            "binned values. The held-out loss chose the number of trees, so the evaluation is slightly optimistic."
        )

    def read_results(self, store: Store, round_: int) -> dict[str, Any]:
        results = super().read_results(store, round_)
        missed = (results.get("row_flow") or {}).get("missing_sites") or {}
        absent = [site for site, rounds in missed.items() if "fitting" in rounds]
        for table in results.get("tables", ()):
            if absent and table["name"] == "loss":  # each of its rows comes from one round
                table["sites"] = f"possibly without {series(absent)}"
                table["notes"].append(f"The losses of some rounds are without {series(absent)}.")
        return results | store_notices([RECONSTRUCTION, *read_notices(results)])
