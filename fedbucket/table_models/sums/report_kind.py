"""The base class of the kinds of study that publish figures instead of a model."""

from collections.abc import Mapping
from typing import Any, ClassVar

from fedbucket.learners.prediction.table_model import Predictor, TableModel
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.outsiders import outsiders_in
from fedbucket.learners.results.partial import qualify_result, read_missing
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.absences import Absences, MissingSites
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.model_file import SUM_DIGEST, TableModelFile
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import open_model
from fedbucket.protocol.settings import Table
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import State
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.table_models.sums.per_site import describe_disclosure


class ReportKind(SumKind):
    """A study whose last round gives its results. Nothing is predicted.

    Attributes:
        result_name: a plural noun for the study's results, used in errors, such as "descriptive statistics".
    """

    result_name: ClassVar[str]
    has_model = False
    holds_out_rows = False
    counts_own_rows = True  # the study's sums already count the used rows
    default_rounds = 1

    @classmethod
    def read_predictor(cls, table: Table, state: State) -> Predictor:
        raise cls._no_model("this study")

    @classmethod
    def load(cls, file: TableModelFile, source: str) -> TableModel:
        raise cls._no_model(source)

    @property
    def per_site_notices(self) -> tuple[Notice, ...]:
        """The notice of per-site results, if the study has them."""
        if self.table.per_site:
            return (describe_disclosure(is_private=self.settings.uses_dp),)
        return ()

    @property
    def unit(self) -> str:
        """The plural noun for the study's counts: "persons" or "rows"."""
        if self.settings.protects_persons:
            return "persons"
        return "rows"

    def is_fitted(self, store: Store, round_: int) -> bool:
        """Return whether `round_` is the final model, and the last round was completed.

        Only a completed round records the digest of its sum in the model's metadata.
        """
        is_last = round_ == self.settings.total_rounds
        return is_last and SUM_DIGEST in open_model(store, self.settings.name, round_).layout.metadata

    def is_result_without(self, missing: MissingSites, absences: Absences) -> bool:
        return True  # one round gives both the figures and the counts of rows

    def name_sites(self, result: StudyResult, fields: Mapping[str, Any]) -> StudyResult:
        """Return the result with its sites beside every figure, if its round lacked some."""
        sites = Names(self.settings, outsiders_in(fields)).sites
        return qualify_result(result, read_missing(fields.get("row_flow") or {}, "missing"), sites)

    def read_state(self, store: Store, round_: int) -> State:
        """Return the tensors of global model `round_`; raises InvalidTensorFile if they are not this study's."""
        return self.learner.sanitize(self._read_file(store, round_).state)

    @classmethod
    def _no_model(cls, source: str) -> TaskError:
        return TaskError(f"{source} has {cls.result_name}, not a model: `fedbucket report` shows them")
