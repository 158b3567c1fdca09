"""The kind of study that fits a linear classifier to a pretrained encoder's embeddings."""

import math
from collections.abc import Mapping
from pathlib import PurePosixPath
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
from fedbucket.table_models.encoder.calibration import initial_state
from fedbucket.table_models.encoder.head import Head, embedded_rows, encoder_of
from fedbucket.table_models.encoder.learner import HeadLearner
from fedbucket.table_models.encoder.table_model import EncoderTableModel, load_head
from fedbucket.table_models.evaluation.forecast import warn_of_no_score
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.tables.rows.columns import Columns

# Above this value of noise_sd × classes / rows, the measured accuracy was at least 0.09 lower than the pooled model's.
_MAX_RELATIVE_NOISE = 0.02


class EncoderKind(SumKind):
    """A linear classifier of images or texts. Sites need torch for the encoder, and the parent does not."""

    site_class = "table_models.encoder.site:EncoderSite"
    needs_torch = True
    needs_complete_rows = True
    default_rounds = 25
    keeps_full_quorum = True
    stored_models: ClassVar[Mapping[str, type[TableModel]]] = {"encoder": EncoderTableModel}
    purposes = {  # noqa: RUF012
        **SumKind.purposes,
        "centre": "to centre the embeddings",
        "whiten": "to whiten them",
        "calibrate": "to calibrate",
    }

    @property
    def run_extra(self) -> str:
        return "encoders"

    @classmethod
    def make_learner(cls, study: StudyParameters) -> HeadLearner:
        return HeadLearner(study)

    @classmethod
    def read_predictor(cls, table: Table, state: State) -> Head:
        return Head.from_state(table, state)

    @classmethod
    def usable_rows(cls, table: Table, rows: Columns) -> Columns:
        return embedded_rows(table, rows)

    @classmethod
    def load(cls, file: TableModelFile, source: str) -> TableModel:
        return load_head(file, source)

    def describe(self) -> Description:
        encoder = encoder_of(self.table)
        model = (
            f"Classification of {self.table.target!r} from the {encoder.reads}s in {encoder.column!r}, with a linear "
            f"head on the frozen encoder {encoder.name!r}"
        )
        cache_disclosure = "Each site runs the encoder with PyTorch, and keeps the embeddings in its private state."
        common = super().describe()
        return Description(model, (cache_disclosure, *common.disclosures), common.notices)

    def lacks_calibration(self, state: State) -> bool:
        return bool(state["calibrate.variance"] == initial_state(classes=1)["calibrate.variance"])

    def describe_fit(self, names: Names, is_calibrated: bool) -> str:
        """Describe the encoder and the classifier for the report's methods paragraph."""
        encoder = encoder_of(self.table)
        if encoder.is_on_hub:
            name = encoder.name
        else:
            name = PurePosixPath(encoder.name).name  # a local folder, named without its path
        if encoder.reads == "image":
            preparation = f"resized to {encoder.size} pixels"
        else:
            preparation = f"cut after {encoder.size} tokens"
        steps = "fitted and calibrated" if is_calibrated else "fitted"
        state = "whitened" if any(planned.kind == "whiten" for planned in self.plan) else "centred"
        return (
            f"Each site embedded its {encoder.reads}s, {preparation}, with the frozen encoder {name}. We {steps} "
            f"a linear classifier of {names.phrase(self.table.target)} on the {state} embeddings, scaled "
            "to unit length."
        )

    def read_results(self, store: Store, round_: int) -> dict[str, Any]:
        results = super().read_results(store, round_)
        # Repeat the forecast's warning of excess noise in the results.
        return results | store_notices([*self._warn_of_noise(), *read_notices(results)])

    def get_threads(self) -> int:
        import torch

        return torch.get_num_threads()

    def set_threads(self, threads: int) -> None:
        import torch

        torch.set_num_threads(threads)

    def forecast(self, event_rate: float | None = None) -> Forecast:
        return Forecast(notices=(*self._warn_of_noise(), *warn_of_no_score(self.settings, event_rate)))

    def _warn_of_noise(self) -> tuple[Notice, ...]:
        """Return a warning if the settings alone predict a poor model."""
        study = self.learner.study
        classes = len(self.table.classes)
        needed_rows = math.ceil(study.noise_sd * classes / _MAX_RELATIVE_NOISE)
        if study.rows >= needed_rows:
            return ()
        unit = "persons" if self.settings.protects_persons else "rows"
        if self.settings.secure_aggregation:
            remedy = f"More {unit}, fewer classes or a larger ε help."
        else:
            remedy = f"More {unit}, fewer classes, secure aggregation or a larger ε help."
        notice = Notice(
            "excess-noise",
            "The noise is likely to make this model poor.",
            f"{classes} classes need about {needed_rows:,} training {unit} at this ε, and {study.rows:,} are declared.",
            remedy,
        )
        return (notice,)
