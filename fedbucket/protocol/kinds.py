"""The interface through which the aggregator and the client use any kind of model, without importing its code."""

from collections.abc import Sequence
from pkgutil import resolve_name
from typing import Protocol, cast

from fedbucket.protocol.scoring import ScoredRound
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import State, SumRound, Total

# The kinds of model import the aggregator and the client, so this package cannot import them. The function that looks
# up a kind is resolved by name on first use.
_KIND_LOOKUP = "fedbucket.learners.kinds:kind_of"
_SCORE_EDGES = "fedbucket.networks.tasks.score_vectors:place_score_edges"


class Kind(Protocol):
    """The part of `learners.kind.ModelKind` that the protocol calls."""

    @property
    def plan(self) -> Sequence[SumRound]:
        """The description of each round's sum over rows, in order; empty if clients upload trained weights."""

    @property
    def needs_torch(self) -> bool:
        """Whether a site needs PyTorch."""

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        """Return the next global model's tensors from the total of a planned round; `total` is None if it was void."""

    def is_fitted(self, store: Store, round_: int) -> bool:
        """Return whether global model `round_` has learned anything."""

    def find_problem(self, store: Store, round_: int) -> str | None:
        """Return why global model `round_` is unusable although it was fitted; None if it is usable.

        For example, a logistic regression is unusable if an input separates the outcomes.
        """


def find_kind(settings: FederationSettings) -> Kind:
    """Return the federation's kind of model, as far as its settings determine it."""
    kind_of = resolve_name(_KIND_LOOKUP)
    return cast(Kind, kind_of(settings))


def place_score_edges(first_round: ScoredRound) -> list[float]:
    """Return the bins of risk for the scoring rounds after the first, as the tables' evaluation places them."""
    return cast(list[float], resolve_name(_SCORE_EDGES)(first_round))


def planned_round(settings: FederationSettings, round_: int) -> SumRound | None:
    """Return the description of the sum that clients upload in a round; None if they upload trained weights."""
    if settings.uses_sums:
        return find_kind(settings).plan[round_]
    return None
