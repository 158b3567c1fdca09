"""What the two ways of fitting share: their interface, and the starting point that the marginal counts give."""

import math
from abc import ABC, abstractmethod

import numpy as np

from fedbucket.learners.additive.basis import Block, build_matrix
from fedbucket.learners.additive.fit_sums import FitLayout
from fedbucket.learners.additive.nodes import KNOTS, Term, count_outputs
from fedbucket.learners.sums.learner import State, Study, Total
from fedbucket.tables.rows.encoding import Floats

CONVERGED = 0.005  # loss per row that a further step may still promise, in nats or in half the target's variance


class Newton(ABC):
    """The parent's side of the fitting rounds.

    Args:
        blocks: the features of each input.
        target: the target's term.
    """

    def __init__(self, study: Study, blocks: list[Block], target: Term) -> None:
        self.study = study
        self.blocks = blocks
        self.target = target
        self.features = int(blocks[-1].features.stop)
        self.outputs = count_outputs(study.table)

    @abstractmethod
    def layout(self, index: int) -> tuple[FitLayout, float]:
        """Return the layout of a fitting round, counted from 0, and its share of the budget of all fitting rounds."""

    @abstractmethod
    def step(self, layout: FitLayout, state: State, total: Total) -> State:
        """Return the tensors that a fitting round changes: the next weights, their average and `model.remaining`."""

    @abstractmethod
    def own_state(self, start: State) -> State:
        """Return the tensors that only this way of fitting has, given those of `start`."""

    def record_loss(self, layout: FitLayout, state: State, total: Total) -> State:
        """Return the tensors that track the model's loss, from a total that is not yet adjusted for absent sites."""
        return {}

    def start(self, state: State, noise_sds: Floats) -> State:
        """Return the fit's tensors before its first round: the features, and the weights of the best constant.

        Args:
            noise_sds: of the marginal counts, for each term.
        """
        knots = state["model.knots"]
        mass = state["model.mass"]
        matrices = []
        squared_length = 1.0
        for index, block in enumerate(self.blocks):
            if block.fixed is not None:
                matrices.append(block.fixed)
                squared_length += block.fixed[0] @ block.fixed[0]
                continue
            own = mass[block.term.nodes]
            matrices.append(matrix := build_matrix(block, knots, state["model.ranges"][index], own, noise_sds[index]))
            squared_length += own @ (matrix**2).sum(axis=1) / own.sum()
        counts = mass[self.target.nodes][:-1]
        weights = np.zeros((self.features, self.outputs))
        scaling = np.array([0.0, 1.0])
        output_shares = np.ones(1)
        if self.study.table.classes:
            shares = (counts + 0.5) / (counts + 0.5).sum()
            weights[0] = np.log(shares) if self.outputs > 1 else np.log(shares[1] / shares[0])
            if self.outputs > 1:
                output_shares = shares * (1 - shares) / (shares @ (1 - shares))
        else:
            scaling = _centre_and_scale(self.target.knots(knots), counts, noise_sds[-1])
        start = {
            "fit.basis": np.concatenate([matrix.ravel() for matrix in matrices]),
            "fit.active": np.concatenate([[1.0], *(np.abs(matrix).max(axis=0) > 1e-9 for matrix in matrices)]),
            "fit.length": np.array([math.sqrt(squared_length)]),
            "fit.rows": np.array([self._estimate_rows(counts, noise_sds[-1])]),
            "fit.target": scaling,
            "fit.output_shares": output_shares,
            "fit.weights": weights,
            "fit.average": weights,
            "model.fitted_rounds": np.zeros(1),
            "model.remaining": np.zeros(1),
        }
        return {**start, **self.own_state(start)}

    def _estimate_rows(self, counts: Floats, noise_sd: float) -> float:
        """Return the training rows: the counted ones, drawn towards the declared ones as far as noise demands."""
        doubt = noise_sd**2 * len(counts)
        declared = float(self.study.rows)
        trust = (declared / 5) ** 2 / ((declared / 5) ** 2 + doubt)
        return max(1.0, trust * float(counts.sum()) + (1 - trust) * declared)


def _centre_and_scale(knots: Floats, counts: Floats, noise_sd: float) -> Floats:
    """Return the mean and standard deviation of a numeric target, with tails that noise could explain cut off."""
    shares = counts / counts.sum()
    tail = float(np.clip(3 * noise_sd / counts.sum(), 0.001, 0.25))
    ends = np.minimum(np.searchsorted(np.cumsum(shares), [tail, 1 - tail]), KNOTS - 1)
    if knots[ends[0]] < knots[ends[1]]:
        values = np.clip(knots, *knots[ends])
    else:
        values = knots
    centre = float(shares @ values)
    return np.array([centre, math.sqrt(shares @ (values - centre) ** 2) or max(abs(centre), 1.0)])
