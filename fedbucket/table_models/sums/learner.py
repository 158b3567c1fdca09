"""The interface of a learner whose rounds are bounded sums (`protocol.sums`), and a driver that runs one in memory.

In each round, every client sums one vector per row, which is the row's *contribution*. The parent uses the total of
these sums to advance the *state*: the tensors of the global model. The *plan* lists all rounds in advance.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np

from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.masking.numbers import client_noise_sd
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.settings.tables.pairs import count_pair_rounds
from fedbucket.protocol.sums import State, SumRound, Total
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

__all__ = ["State", "StudyParameters", "SumLearner", "Total", "run_in_memory", "study_of"]

# The noise assumes that one row changes a sum by an L2 norm of at most 1. Clients multiply their sums by this factor,
# so that the bound holds despite the rounding errors of a sum over 10⁸ rows. The parent divides the total by it again.
ROW_NORM = 1 - 2.0**-10
_MAX_MAGNITUDE = 1e100  # limits each value in the state, so that products and differences stay finite
# The parent clips a total to this multiple of (declared rows + noise sd), so that a dishonest client cannot cause an
# overflow. No honest total reaches the limit.
_MAX_TOTAL_PER_ROW = 1e9

FITTED_ROUNDS = "model.fitted_rounds"
"""The tensor of shape (1,) in which a learner counts its completed fitting rounds."""


def count_fitted_rounds(state: State) -> float:
    """Return the number of completed fitting rounds that a state records."""
    return float(state[FITTED_ROUNDS][0])


@dataclass(frozen=True)
class StudyParameters:
    """The public quantities that a plan and all defaults are derived from.

    Attributes:
        table: the agreed schema.
        rounds: the number of fitting rounds.
        rows: the declared training rows of all clients.
        noise_sd: the standard deviation of the noise in one element of the total of all clients, if one round spent
            the whole budget; 0 without differential privacy.
        sites: the ids of all clients.
        pair_rounds: how many rounds screen and fit pairwise interactions.
    """

    table: Table
    rounds: int
    rows: int
    noise_sd: float
    sites: tuple[str, ...] = ()
    pair_rounds: int = 0

    @property
    def is_private(self) -> bool:
        """Whether the sums get noise for differential privacy."""
        return bool(self.noise_sd)

    def noise_at(self, share: float) -> float:
        """Return the noise's standard deviation in one element of a total that spends `share` of the budget."""
        return self.noise_sd / math.sqrt(share)


def study_of(settings: FederationSettings) -> StudyParameters:
    """Return the public quantities of a study whose model is fitted from sums."""
    assert settings.table is not None, "only a table model is fitted from sums"
    whole_budget = SumRound(kind="", size=1, share=1.0)  # an imaginary round; only its share affects the noise
    # A round may ask only a sample of the clients. Only they add noise, and their total is then scaled up to represent
    # all clients.
    coverage = settings.clients_per_round / len(settings.client)
    sample_noise_sd = client_noise_sd(settings, whole_budget) * math.sqrt(settings.clients_per_round)
    noise_sd = sample_noise_sd / coverage
    rows = sum(entry.examples for entry in settings.client)
    return StudyParameters(
        table=settings.table,
        rounds=settings.rounds,
        rows=rows,
        noise_sd=noise_sd,
        sites=tuple(settings.roster),
        pair_rounds=count_pair_rounds(settings),
    )


class SumLearner(ABC):
    """A learner made of two pure functions: `row_sum` at each client and `advance` at the parent.

    A subclass implements `sum_rows` and `step`. `row_sum` and `advance` sanitise their inputs and then call these.

    Attributes:
        adds_up: whether a table can be summed block by block, as a table larger than memory requires. That is, adding
            `row_sum` over the blocks and applying `finish_sum` gives the `row_sum` of the whole table, provided that no
            person's rows are spread over several blocks.
        needs_all_rows: the reason to show if `adds_up` is false. For example, the risk sets of an exact Cox model do
            not add up over blocks.
    """

    adds_up = False
    needs_all_rows = "its method cannot be computed block by block"

    def __init__(self, study: StudyParameters) -> None:
        self.study = study
        self._known_shapes: dict[str, tuple[int, ...]] = {}  # shared with the copies that `for_site` makes

    @property
    @abstractmethod
    def plan(self) -> tuple[SumRound, ...]:
        """All rounds, in order."""

    @abstractmethod
    def initial_state(self) -> State:
        """Return the tensors of global model 0. Every later model has the same names and shapes."""

    @abstractmethod
    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        """Return the weighted sum of the rows' contributions.

        With privacy, each contribution has an L2 norm of at most 1 and depends on its own row alone, for any state of
        the right shapes with values up to 10¹⁰⁰ in magnitude.
        """

    @abstractmethod
    def step(self, round_: int, state: State, total: Total | None) -> State:
        """Return the tensors that a round changes. `total` is None for a void round, which closed without a sum."""

    def for_site(self, client: str) -> "SumLearner":
        """Return the learner that `client` uses. Override this if a sum depends on which site computes it.

        For example, the additive learner remembers the client, to apply that site's effect.
        """
        return self

    def select_scored(self, state: State, rows: Columns) -> Columns:
        """Return the rows that the state's model can score. The decision on a row depends only on that row.

        For example, a study that validates an existing model drops a row if that model would take the logarithm of a
        negative input.
        """
        return rows

    def row_sum(self, round_: int, state: State, split: Split) -> Floats:
        """Return a client's sum for a round, before noise.

        The parent chooses `state`, so none of its values is trusted.

        Raises:
            InvalidTensorFile: `state` has other tensors than this learner's. This never depends on a row.
        """
        planned = self.plan[round_]
        state = self.sanitize(state)
        total = np.zeros(planned.size)
        rows = split.held_out if planned.held_out else split.training
        for chunk in self.divide(rows):
            total += self._sum_finite_rows(round_, state, chunk)
        return total * ROW_NORM

    def finish_sum(self, round_: int, total: Floats) -> Floats:
        """Return a client's sum, given the total of `row_sum` over its blocks.

        For example, an exact regression stores each number as several digits, and propagates their carries here.
        """
        return total

    def _sum_finite_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        """Return `sum_rows`. With privacy, a row or person whose contribution is not finite counts as zero.

        Otherwise the parent could choose a state in which one particular row makes the sum NaN, and so learn whether
        the table contains that row.
        """
        if not self.study.is_private:
            return self.sum_rows(round_, state, rows)
        with np.errstate(all="ignore"):
            total = self.sum_rows(round_, state, rows)
        if np.isfinite(total).all():
            return total

        # Number the rows or persons from 0, and bisect them until the non-finite contributions are isolated.
        if rows.persons is None:
            units = np.arange(len(rows))
        else:
            _, units = np.unique(rows.persons, return_inverse=True)
        unit_count = len(np.unique(units))
        if unit_count <= 1:
            return np.zeros_like(total)
        in_first_half = units < unit_count // 2
        first_sum = self._sum_finite_rows(round_, state, rows.take(in_first_half))
        second_sum = self._sum_finite_rows(round_, state, rows.take(~in_first_half))
        return first_sum + second_sum

    def divide(self, rows: Columns) -> Iterator[Columns]:
        """Yield the chunks in which `sum_rows` gets the rows.

        For example, a count without noise takes all rows as one chunk, so that no person is counted twice.
        """
        return rows.chunks()

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        """Return the next global model's tensors, from the total of the clients' `row_sum`."""
        state = self.sanitize(state)
        if total is not None:
            largest = _MAX_TOTAL_PER_ROW * (self.study.rows + total.noise_sd)
            values = np.clip(total.values, -largest, largest) / ROW_NORM
            total = replace(total, values=values, noise_sd=total.noise_sd / ROW_NORM, parts={})
        return self.sanitize({**state, **self.step(round_, state, total)})

    def sanitize(self, state: State) -> State:
        """Return the state as finite float64 arrays; raises InvalidTensorFile for unexpected names or shapes."""
        shapes = {name: tensor.shape for name, tensor in state.items()}
        expected_shapes = self._shapes
        all_names = shapes.keys() | expected_shapes.keys()
        mismatches = sorted(name for name in all_names if shapes.get(name) != expected_shapes.get(name))
        if mismatches:
            examples = ", ".join(map(repr, mismatches[:5]))
            raise InvalidTensorFile(
                f'expected a model of table.model = "{self.study.table.model}" with the agreed columns, but these '
                f"tensors are missing, unexpected or of another shape: {examples}"
            )
        with np.errstate(invalid="ignore"):  # converting a signalling NaN would cause a warning
            return {name: _make_finite(tensor.astype(np.float64)) for name, tensor in state.items()}

    @property
    def _shapes(self) -> Mapping[str, tuple[int, ...]]:
        if not self._known_shapes:
            self._known_shapes.update({name: tensor.shape for name, tensor in self.initial_state().items()})
        return self._known_shapes


def _make_finite(values: Floats) -> Floats:
    return np.fmin(np.fmax(values, -_MAX_MAGNITUDE), _MAX_MAGNITUDE)  # NaN becomes the lower limit


def run_in_memory(learner: SumLearner, split: Split, normals: Callable[[int], Floats] | None = None) -> State:
    """Run all of a learner's rounds on one table in memory, and return the final state.

    Args:
        normals: draws standard normals, to simulate the study's noise; None adds no noise.
    """
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        values = learner.row_sum(round_, state, split)
        noise_sd = learner.study.noise_at(planned.share)
        if normals is not None:
            values += noise_sd * normals(planned.size)
        state = learner.advance(round_, state, Total(values, noise_sd))
    return state
