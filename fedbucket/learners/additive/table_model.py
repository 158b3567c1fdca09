"""A fitted additive model as users get it: with its ranges, evaluation, effects and ONNX form."""

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fedbucket.exchange.errors import InvalidTensorFile
from fedbucket.exchange.model_file import TableModelFile
from fedbucket.exchange.notices import Notice
from fedbucket.exchange.settings import Category, Table
from fedbucket.learners.additive.effects import list_effects
from fedbucket.learners.additive.evaluation import list_notices, read_evaluation
from fedbucket.learners.additive.model import AdditiveModel
from fedbucket.learners.additive.nodes import count_outputs, terms_of
from fedbucket.learners.evaluation.figures import Evaluation
from fedbucket.models.explanation import Explanation
from fedbucket.models.table_model import TableModel, check_tensors
from fedbucket.tables.columns import Parsed

if TYPE_CHECKING:
    from fedbucket.models.onnx_graph import Graph

_VALUES_OF_A_NUMBER, _FEW_COMBINATIONS = 100, 10_000  # as many values as an age in years has
_NONE_HELD_OUT = "no rows were held out, because the inputs have too few combinations (table.holdout)"
_GROUPS_HELD_OUT = Notice(
    "narrow-intervals",
    "The model has few inputs, and rows with the same inputs are held out together.",
    "If many rows share theirs, the evaluation describes only the held-out combinations, and its intervals are too "
    "narrow for all rows.",
)


@dataclass(frozen=True, eq=False, repr=False)
class AdditiveTableModel(TableModel):
    """The `TableModel` of `table.model = "additive"`."""

    predictor: AdditiveModel
    is_row_independent = True

    @property
    def ranges(self) -> dict[str, tuple[float, float]]:
        columns = self.table.features
        learned = zip(columns, self.predictor.ranges[:-1].tolist(), strict=True)
        return {name: (low, high) for name, (low, high) in learned if not isinstance(columns[name], Category)}

    @property
    def results(self) -> dict[str, Any]:
        effects = list_effects(self.predictor) if self.is_fitted else []
        return super().results | {"effects": [effect.model_dump(mode="json") for effect in effects]}

    @property
    def averages(self) -> tuple[float, ...] | None:
        if not self.classes:
            return (float(self.predictor.intercept[0]),)  # every column's mean effect is about 0
        rows = self.predictor.mass[terms_of(self.table)[-1].nodes][:-1]
        is_counted = rows.min() < rows.max()  # after a void round, all classes still have the same prior count
        return tuple((rows / rows.sum()).tolist()) if is_counted else None

    def explain_row(self, row: Parsed) -> Explanation:
        model = self.predictor
        terms: dict[tuple[str, ...], tuple[float, ...]] = {}
        for term in model.terms:
            effects = term.locate(model.knots, row).interpolate(model.effects[term.nodes])
            terms[term.name,] = tuple(effects[0].tolist())
        return Explanation("odds" if self.classes else "value", "the average for that input", terms)

    def add_onnx_scores(self, graph: "Graph", parsed: dict[str, str]) -> str:
        from fedbucket.learners.additive.onnx_scores import additive_scores  # imports onnx

        return additive_scores(graph, self.predictor, parsed)


def load_additive(file: TableModelFile, source: str) -> AdditiveTableModel:
    """Return the model in a file; raises InvalidTensorFile if it is damaged."""
    table, state = file.table, file.state
    check_tensors(file, _list_shapes(table), source)
    model = AdditiveModel.from_state(table, state)
    if file.is_personalized:
        return AdditiveTableModel(model, file.privacy, is_fitted=True)
    try:
        notices, evaluation = tuple(list_notices(table, state)), read_evaluation(table, state)
    except (LookupError, ValueError, TypeError) as error:
        raise InvalidTensorFile(f"{source}: its evaluation is damaged: {error}") from error
    if evaluation is not None and not table.holds_out_rows:
        evaluation = Evaluation(withheld=_NONE_HELD_OUT)
    elif evaluation is not None and not evaluation.withheld and _holds_out_groups(table):
        notices += (_GROUPS_HELD_OUT,)
    is_fitted = model.fitted_rounds > 0
    return AdditiveTableModel(
        model, file.privacy, is_fitted, evaluation=evaluation, notices=notices if is_fitted else ()
    )


def _holds_out_groups(table: Table) -> bool:
    """Return whether many rows probably share their inputs, and so are held out together."""
    values = (
        len(each.levels) if isinstance(each, Category) else _VALUES_OF_A_NUMBER for each in table.features.values()
    )
    return table.holdout == "inputs" and table.person is None and math.prod(values) < _FEW_COMBINATIONS


def _list_shapes(table: Table) -> dict[str, tuple[int, ...]]:
    terms, outputs = terms_of(table), count_outputs(table)
    nodes = int(terms[-1].nodes.stop)
    return {
        "model.knots": (nodes,),
        "model.effects": (nodes, outputs),
        "model.intercept": (outputs,),
        "model.mass": (nodes,),
        "model.ranges": (len(terms), 2),
        "model.fitted_rounds": (1,),
    }
