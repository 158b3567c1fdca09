"""A fitted logistic, linear or mlp table model as users get it."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedbucket.learners.prediction.table_model import TableModel, check_tensors
from fedbucket.networks.pytorch.on_tables.dense import DenseModel, dense_shapes
from fedbucket.protocol.model_file import TableModelFile

if TYPE_CHECKING:
    from fedbucket.learners.prediction.onnx_graph import Graph


@dataclass(frozen=True, eq=False, repr=False)
class DenseTableModel(TableModel):
    """The `TableModel` of `table.model = "logistic"`, `"linear"` and `"mlp"`."""

    predictor: DenseModel

    def add_onnx_scores(self, graph: "Graph", parsed: dict[str, str]) -> str:
        from fedbucket.networks.pytorch.on_tables.onnx_scores import dense_scores  # imports onnx

        return dense_scores(graph, self.predictor, parsed)


def load_dense(file: TableModelFile, source: str) -> DenseTableModel:
    """Return the model in a file; raises InvalidTensorFile if the file's tensors do not match `dense_shapes`."""
    shapes = dense_shapes(file.table)
    unexpected = {name: None for name in file.state if name not in shapes}  # None makes `check_tensors` reject them
    check_tensors(file, {**shapes, **unexpected}, source)
    return DenseTableModel(DenseModel.from_state(file.table, file.state), file.privacy, is_fitted=file.has_moved)
