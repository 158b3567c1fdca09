"""A *stack* is a personalised model: a weighted sum of the federated model and a site's two local-only models.

The sum is taken over the models' *scores*, their raw outputs such as logits.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

import numpy as np

from fedbucket.learners.prediction.table_model import TableModel, check_tensors
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.additive.table_model import AdditiveTableModel, load_additive
from fedbucket.table_models.sums.link import predict_values
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.table_models.trees.model import BoostedTrees
from fedbucket.table_models.trees.stored import dump_trees, read_trees
from fedbucket.tables.rows.columns import Parsed
from fedbucket.tables.rows.encoding import Floats
from fedbucket.wording import make_id

if TYPE_CHECKING:
    from fedbucket.learners.prediction.onnx_graph import Graph

WEIGHTS = "stack.weights"
_INTERCEPT = "stack.intercept"
_OTHER_SITE_CODE: Final = "mean-intercept"  # marks a notice that the predictions are not for the user's own site


@dataclass(frozen=True)
class Stack:
    """A site's personalised model.

    Attributes:
        additive, boosting: the two local-only models, which were fitted to the site's own rows.
        weights: the weights of the scores of `federated`, `additive` and `boosting`, shape (3,).
        intercept: shape (outputs,).
    """

    federated: AdditiveModel
    additive: AdditiveModel
    boosting: BoostedTrees
    weights: Floats
    intercept: Floats

    @property
    def table(self) -> Table:
        """The agreed schema."""
        return self.federated.table

    def outputs(self, rows: Parsed) -> Floats:
        """Return class probabilities, shape (n, classes), or the predicted values of a regression, shape (n, 1)."""
        # The trees' scores are standardised. Convert them to the scale of the other two models.
        boosting_scores = self.boosting.centre + self.boosting.scale * self.boosting.scores(rows)
        parts = (self.federated.scores(rows), self.additive.scores(rows), boosting_scores)
        scores = self.intercept
        for weight, part in zip(self.weights, parts, strict=True):
            scores = scores + weight * part
        if self.table.classes:
            return class_probabilities(scores)
        return predict_values(self.table, scores, rows)

    def to_tensors(self) -> dict[str, Floats]:
        """Return the stack's tensors.

        Every name has a prefix. Otherwise an older fedbucket could mistake one of the three models for the whole model.
        """
        parts = {
            "federated": self.federated.to_tensors(),
            "additive": self.additive.to_tensors(),
            "boosting": dump_trees(self.boosting),
        }
        tensors: dict[str, Floats] = {}
        for part, part_tensors in parts.items():
            tensors |= {f"{part}.{name}": tensor for name, tensor in part_tensors.items()}
        return tensors | {WEIGHTS: self.weights, _INTERCEPT: self.intercept}


@dataclass(frozen=True, eq=False, repr=False)
class StackedTableModel(TableModel):
    """The `TableModel` of a stack, which `client` has fitted."""

    predictor: Stack
    client: str | None = None
    is_row_independent = True

    def at_site(self, client: str) -> TableModel:
        """Return the same model, with a warning if it was personalised for a site other than `client`."""
        notices = [notice for notice in self.notices if notice.code != _OTHER_SITE_CODE]
        is_same_site = self.client in (client, make_id(str(client)))  # `client` may be an id or a name
        if self.client is not None and not is_same_site:
            sentence = f"The model was personalised for {self.client}, and predicts for that site instead of {client}."
            remedy = "Use the study's model, or personalise the study's model at your own site."
            notices.append(Notice(_OTHER_SITE_CODE, sentence, remedy=remedy))
        # `TableModel` merges `warnings` with `notices`, so the old warnings would bring a removed notice back.
        return replace(self, notices=tuple(notices), warnings=())

    @property
    def ranges(self) -> dict[str, tuple[float, float]]:
        """The federated model's ranges, widened to include the site's own values."""
        ranges = self._as_model(self.predictor.federated).ranges
        local_ranges = self._as_model(self.predictor.additive).ranges
        for name in local_ranges.keys() & self._list_seen_inputs():
            low, high = ranges[name]
            local_low, local_high = local_ranges[name]
            ranges[name] = (min(low, local_low), max(high, local_high))
        return ranges

    @property
    def averages(self) -> tuple[float, ...] | None:
        """The average outputs at the site, such as the classes' shares, from its local-only additive model."""
        return self._as_model(self.predictor.additive).averages

    def add_onnx_scores(self, graph: "Graph", parsed: dict[str, str]) -> str:
        from fedbucket.table_models.additive.onnx_scores import additive_scores, apply_log_link  # imports onnx
        from fedbucket.table_models.trees.onnx_scores import tree_scores

        stack = self.predictor
        parts = [additive_scores(graph, part, parsed) for part in (stack.federated, stack.additive)]
        parts.append(tree_scores(graph, stack.boosting, parsed))
        intercept = stack.intercept
        if len(self.classes) == 2:
            # The stack stores only the second class's logit. The graph has a logit per class, and the first is 0.
            intercept = np.append(0.0, intercept)
        scores = graph.constant(intercept)
        for weight, part in zip(stack.weights.tolist(), parts, strict=True):
            scores = graph.op("Add", scores, graph.op("Mul", part, weight))
        return apply_log_link(graph, self.table, scores, parsed)

    def _list_seen_inputs(self) -> set[str]:
        """Return the inputs that have at least one non-missing value at the site."""
        local_model = self.predictor.additive
        seen_inputs = set()
        for term in local_model.terms:
            row_counts = local_model.mass[term.nodes]  # the estimated rows at each of the input's knots or levels
            rows_with_value = row_counts[:-1].sum()  # the last entry counts the missing values
            if rows_with_value >= 1:
                seen_inputs.add(term.name)
        return seen_inputs

    def _as_model(self, part: AdditiveModel) -> AdditiveTableModel:
        return AdditiveTableModel(part, self.privacy, is_fitted=True)


def load_stack(file: TableModelFile, source: str) -> StackedTableModel:
    """Return the stack in a file; raises InvalidTensorFile if it is damaged."""
    federated = load_additive(_extract_part(file, "federated."), source).predictor
    additive = load_additive(_extract_part(file, "additive."), source).predictor
    check_tensors(file, {WEIGHTS: (3,), _INTERCEPT: federated.intercept.shape}, source)
    boosting = read_trees(_extract_part(file, "boosting."), source)
    stack = Stack(federated, additive, boosting, file.state[WEIGHTS], file.state[_INTERCEPT])
    return StackedTableModel(stack, file.privacy, is_fitted=True, client=file.personalized_for)


def _extract_part(file: TableModelFile, prefix: str) -> TableModelFile:
    tensors = {name.removeprefix(prefix): tensor for name, tensor in file.state.items() if name.startswith(prefix)}
    return replace(file, state=tensors)
