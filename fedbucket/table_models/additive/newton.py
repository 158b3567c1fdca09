"""The base class of the additive model's solvers: their interface, and their common starting point.

The fit starts from the *marginal counts*, which are each column's histogram. Rows are counted at *nodes*: the knots of
a numeric column or the levels of a category, plus a last node for missing or unlisted values.
"""

import math
from abc import ABC, abstractmethod

import numpy as np

from fedbucket.table_models.additive.basis import Block, build_matrix
from fedbucket.table_models.additive.fit_sums import FitLayout
from fedbucket.table_models.additive.nodes import KNOTS, Term, count_outputs
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.learner import State, StudyParameters, Total
from fedbucket.tables.rows.encoding import Floats

# A fit has converged if its last step predicts at most this decrease in loss per row. The loss is the log loss in nats,
# or half the squared error of the standardised target.
CONVERGED = 0.005

_ZERO_FEATURE = 1e-9  # a feature is inactive if its magnitude is at most this at every node
_PSEUDO_COUNT = 0.5  # added to the rows of each class
# The target's tails are clipped before its mean and scale are estimated. The number of rows in each clipped tail is
# this factor times the standard deviation of a count's noise.
_TAIL_SDS = 3
_TAIL_LIMITS = (0.001, 0.25)  # the smallest and the largest share of the rows in such a tail


class Newton(ABC):
    """The parent's side of the fitting rounds.

    Args:
        blocks: the features of each input.
        target: the target column and its nodes.
    """

    def __init__(self, study: StudyParameters, blocks: list[Block], target: Term) -> None:
        self.study = study
        self.blocks = blocks
        self.target = target
        self.features = int(blocks[-1].features.stop)  # the number of features, including the constant
        self.outputs = count_outputs(study.table)

    @abstractmethod
    def layout(self, index: int) -> tuple[FitLayout, float]:
        """Return the layout of a fitting round, counted from 0, and its share of the budget of all fitting rounds."""

    @abstractmethod
    def step(self, layout: FitLayout, state: State, total: Total) -> State:
        """Return the tensors that a fitting round changes.

        They include the next weights (`fit.weights`), the weights to publish (`fit.average`), and the predicted
        decrease in loss per row (`model.remaining`).
        """

    @abstractmethod
    def own_state(self, start: State) -> State:
        """Return this solver's additional initial tensors, given the common ones in `start`.

        For example, `NoisyNewton` adds its estimate of the curvature, `fit.curvature`.
        """

    def record_loss(self, layout: FitLayout, state: State, total: Total) -> State:
        """Return the tensors that track the model's loss, from a total that is not yet adjusted for absent sites.

        For example, `MulticlassNewton` keeps each round's mean loss and the standard deviation of its noise.
        """
        return {}

    def start(self, state: State, noise_sds: Floats) -> State:
        """Return the fit's tensors before its first round: the features, and the weights of the best constant.

        `AdditiveState` describes each tensor.

        Args:
            noise_sds: the standard deviation of the noise in each term's marginal counts, the target last.
        """
        marginals = AdditiveState(state)
        matrices, feature_norm = self._build_features(marginals, noise_sds)  # matrices of shape (nodes, features)
        is_active = [np.abs(matrix).max(axis=0) > _ZERO_FEATURE for matrix in matrices]

        # The estimated rows at each class or knot of the target, without the last node (missing values).
        counts = marginals.mass[self.target.nodes][:-1]
        target_noise_sd = noise_sds[-1]
        weights = np.zeros((self.features, self.outputs))
        centre_and_scale = np.array([0.0, 1.0])  # a classifier's target is not standardised
        output_shares = np.ones(1)  # each output's share of the target's total variance
        if self.study.table.classes:
            shares = (counts + _PSEUDO_COUNT) / (counts + _PSEUDO_COUNT).sum()
            # Row 0 holds the constant's weights: the classes' logits or, for two classes, the log-odds of the second.
            if self.outputs > 1:
                weights[0] = np.log(shares)
                class_variances = shares * (1 - shares)
                total_variance = shares @ (1 - shares)
                output_shares = class_variances / total_variance
            else:
                weights[0] = np.log(shares[1] / shares[0])
        else:
            centre_and_scale = _centre_and_scale(self.target.knots(marginals.knots), counts, target_noise_sd)

        start = {
            "fit.basis": np.concatenate([matrix.ravel() for matrix in matrices]),
            "fit.active": np.concatenate([[1.0], *is_active]),  # the constant is always active
            "fit.length": np.array([feature_norm]),
            "fit.rows": np.array([self._estimate_rows(counts, target_noise_sd)]),
            "fit.target": centre_and_scale,
            "fit.output_shares": output_shares,
            "fit.weights": weights,
            "fit.average": weights,
            "model.fitted_rounds": np.zeros(1),
            "model.remaining": np.zeros(1),
        }
        return {**start, **self.own_state(start)}

    def _build_features(self, marginals: AdditiveState, noise_sds: Floats) -> tuple[list[Floats], float]:
        """Return each block's matrix, and the typical (root mean square) norm of a row's feature vector."""
        matrices = []
        squared_norm = 1.0  # the constant feature
        for index, block in enumerate(self.blocks):
            if block.fixed is None:  # a column of the table
                mass = marginals.mass[block.term.nodes]  # the estimated rows at each node
                matrix = build_matrix(block, marginals.knots, marginals.ranges[index], mass, noise_sds[index])
                squared_norm_by_node = (matrix**2).sum(axis=1)
                squared_norm += mass @ squared_norm_by_node / mass.sum()  # the mean over the rows
            else:  # the block that indicates a row's site
                matrix = block.fixed
                squared_norm += matrix[0] @ matrix[0]  # every site's indicator has the same norm
            matrices.append(matrix)
        return matrices, math.sqrt(squared_norm)

    def _estimate_rows(self, counts: Floats, noise_sd: float) -> float:
        """Estimate the training rows as the inverse-variance mean of the counted and the declared number."""
        declared_rows = float(self.study.rows)
        declared_variance = (declared_rows / 5) ** 2  # assumes a standard error of 20 % in the declared number
        noise_variance = noise_sd**2 * len(counts)
        weight = declared_variance / (declared_variance + noise_variance)
        counted_rows = float(counts.sum())
        estimated_rows = weight * counted_rows + (1 - weight) * declared_rows
        return max(1.0, estimated_rows)


def _centre_and_scale(knots: Floats, counts: Floats, noise_sd: float) -> Floats:
    """Return the mean and standard deviation of a numeric target, with tails that noise could explain cut off."""
    shares = counts / counts.sum()
    tail = float(np.clip(_TAIL_SDS * noise_sd / counts.sum(), *_TAIL_LIMITS))
    end_nodes = np.searchsorted(np.cumsum(shares), [tail, 1 - tail])
    low, high = knots[np.minimum(end_nodes, KNOTS - 1)]
    # If most rows are at one knot, clipping would leave no spread, so keep the tails.
    values = np.clip(knots, low, high) if low < high else knots

    centre = float(shares @ values)
    scale = math.sqrt(shares @ (values - centre) ** 2)
    if scale == 0:  # the target is constant, but standardising it needs a positive scale
        scale = max(abs(centre), 1.0)
    return np.array([centre, scale])
