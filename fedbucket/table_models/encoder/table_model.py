"""The fitted classifier as users get it: it embeds raw images or texts, and scores them."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.figures import Evaluation
from fedbucket.learners.evaluation.risk_figures import evaluate_risks
from fedbucket.learners.evaluation.risk_sums import read_risk_counts
from fedbucket.learners.prediction.input_check import InputCheck
from fedbucket.learners.prediction.table_model import TableModel, check_tensors
from fedbucket.protocol.errors import InvalidTensorFile, SettingsError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.sums import State
from fedbucket.table_models.encoder.cache import EmbeddingCache
from fedbucket.table_models.encoder.embedder import Embedder, find_unreadable
from fedbucket.table_models.encoder.head import Head, encoder_of
from fedbucket.table_models.encoder.learner import HeadLearner
from fedbucket.table_models.encoder.state import HeadState
from fedbucket.table_models.evaluation.calibration_line import RECALIBRATE, warn_of_slope
from fedbucket.table_models.evaluation.presentation import NO_BETTER_THAN_CONSTANT
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.tables.formats.contents import folder_of
from fedbucket.tables.formats.image_folders import IMAGE
from fedbucket.tables.formats.reading import Block
from fedbucket.tables.formats.sources import Source, declaration_of, list_shards
from fedbucket.tables.rows.encoding import Floats, read_contents

_CHANCE_AUC = 0.5
_MAX_QUOTED_LENGTH = 200  # characters of a path or text in a warning


@dataclass(frozen=True, eq=False, repr=False)
class EncoderTableModel(TableModel):
    """The `TableModel` of `table.model = "encoder"`. Only predictions need the encoder and torch.

    A row whose image or text cannot be embedded has NaN as its probabilities, and "" as its class.

    Attributes:
        encoder_folder: a copy of the encoder. With None, the Hub model or folder in the study's settings is used.
        image_folder: the folder that image paths are relative to.
    """

    predictor: Head
    evaluation: Evaluation | None = None
    encoder_folder: Path | None = None
    image_folder: Path = Path()

    def with_encoder(self, folder: str | Path) -> "EncoderTableModel":
        return replace(self, encoder_folder=Path(folder))

    def prepare_scoring(self, path: str | Path, keep: Sequence[str]) -> tuple[TableModel, str | Path, Sequence[str]]:
        """Return the model, the source and the columns to keep, for scoring `path`.

        The model resolves image paths against the data's folder. For a folder of images, the column of paths is kept
        too, so that the output identifies each row.
        """
        column = encoder_of(self.table).column
        model = replace(self, image_folder=folder_of(path))
        first_shard = list_shards(Path(path))[0]
        is_image_folder = first_shard.is_dir()  # the shards of a table are files
        if not is_image_folder:
            return model, path, keep
        # An image folder is read as a table whose column of paths is called IMAGE. Map it to the model's input.
        declared = declaration_of(path)
        renamed = {column: declared.column(column).model_copy(update={"name": IMAGE})}
        source = Source.of(path, declared.model_copy(update={"columns": renamed}))
        return model, source, [column, *keep]

    def score_block(self, block: Block, check: InputCheck) -> Floats:
        encoder = encoder_of(self.table)
        cells = read_contents(block[encoder.column])
        embedder = Embedder(encoder, self.encoder_folder, EmbeddingCache(), label="predict")
        embeddings = embedder.embed(cells.tolist(), self.image_folder)
        outputs = self.predictor.outputs({encoder.column: embeddings})

        unscored = cells[_is_unscored(outputs)].tolist()
        reasons = find_unreadable(encoder, unscored, self.image_folder)
        check.add(block, {encoder.column: cells})  # counts the rows, for a warning such as "3 of 100 rows"
        descriptions = []
        for cell in unscored:
            reason = reasons.get(cell, "has no embedding")
            descriptions.append(f"{cell[:_MAX_QUOTED_LENGTH]!r}, which {reason}")
        check.add_unscored(descriptions)
        return self.order_outputs(outputs)  # with the probabilities in the order of `self.classes`

    def decide(self, outputs: Floats) -> NDArray[Any]:
        return np.where(_is_unscored(outputs), "", super().decide(outputs))


def _is_unscored(outputs: Floats) -> NDArray[np.bool_]:
    """Mark the rows without an embedding. All their probabilities are NaN, so only the first is checked."""
    return np.asarray(np.isnan(outputs[:, 0]))


def load_head(file: TableModelFile, source: str) -> EncoderTableModel:
    """Return the model in a file; raises InvalidTensorFile if it is damaged."""
    try:
        # The numbers are placeholders: only the shapes of the initial tensors are used.
        initial = HeadLearner(StudyParameters(file.table, rounds=1, rows=1, noise_sd=0.0)).initial_state()
    except SettingsError as error:
        raise InvalidTensorFile(f"{source}: {error}") from error
    shapes = {name: tensor.shape for name, tensor in initial.items() if name.startswith("model.")}
    check_tensors(file, shapes, source)
    try:
        evaluation = _read_evaluation(file.state).without(file.find_missing("evaluation"))
    except (LookupError, ValueError, TypeError) as error:
        raise InvalidTensorFile(f"{source}: its evaluation is damaged: {error}") from error
    notices = [NO_BETTER_THAN_CONSTANT] if _may_be_chance(evaluation) else []
    if not evaluation.withheld:
        notices += warn_of_slope(read_risk_counts(file.state), RECALIBRATE)
    is_fitted = HeadState(file.state).fitted_rounds > 0
    head = Head.from_state(file.table, file.state)
    return EncoderTableModel(head, file.privacy, is_fitted, evaluation=evaluation, notices=tuple(notices))


def _may_be_chance(evaluation: Evaluation) -> bool:
    """Return whether the evaluation has an AUC that is not significantly better than guessing."""
    if "auc" not in evaluation.metrics:
        return False
    auc_low, _ = evaluation.metrics["auc"].ends
    return auc_low <= _CHANCE_AUC


def _read_evaluation(state: State) -> Evaluation:
    stored = HeadState(state)
    if not stored.is_evaluated or stored.fitted_rounds == 0:
        return Evaluation(withheld="the model has not been evaluated on held-out rows")
    return evaluate_risks(read_risk_counts(state))
