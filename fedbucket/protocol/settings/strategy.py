"""The `[strategy]` section: how a round's accepted updates are combined.

The classes here, listed in `Strategy`, hold only the settings. `aggregator/strategies` has the algorithms.
"""

from collections.abc import Iterator
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import Count, Positive

Weights = Literal["examples", "uniform", "precision"]
Pretrained = bool | tuple[str, ...] | None
Decay = Annotated[float, Field(ge=0, lt=1)]


class StrategySettings(Document):
    """The interface of all strategies' settings.

    Attributes:
        keeps_state: whether the strategy carries optimizer state from one round to the next.
        takes_sums: whether the strategy needs only the weighted sum of all updates, as secure aggregation requires.
    """

    keeps_state: ClassVar[bool] = False
    takes_sums: ClassVar[bool] = False
    name: str
    pretrained: Pretrained = Field(default=None, exclude_if=lambda choice: choice is None)
    """Whether the initial model is pretrained, or the names of its pretrained tensors or layers. None guesses."""

    def contradictions(self, quorum: int) -> Iterator[str]:
        """Yield the conflicts with a round that has only `quorum` accepted updates."""
        yield from ()


class FedAvg(StrategySettings):
    """The weighted mean (McMahan et al. 2017)."""

    takes_sums: ClassVar[bool] = True
    name: Literal["fedavg"]
    weights: Weights = "examples"
    """How clients are weighted: by declared examples, uniformly, or by the inverse variance of their releases."""


class FedAvgM(StrategySettings):
    """The weighted mean, with momentum at the server (Hsu, Qi, Brown 2019)."""

    keeps_state: ClassVar[bool] = True
    takes_sums: ClassVar[bool] = True
    name: Literal["fedavgm"]
    weights: Weights = "examples"
    learning_rate: Positive = 1.0
    """η, the server's learning rate."""
    momentum: Decay = 0.9


class FedAdaptive(StrategySettings):
    """FedAdam and FedYogi: the weighted mean as a gradient, with adaptive steps at the server (Reddi et al. 2021)."""

    keeps_state: ClassVar[bool] = True
    takes_sums: ClassVar[bool] = True
    name: Literal["fedadam", "fedyogi"]
    weights: Weights = "examples"
    learning_rate: Positive
    """η, the server's learning rate."""
    beta_1: Decay = 0.9
    beta_2: Decay = 0.99
    tau: Positive = 1e-3
    """τ, the degree of adaptivity. A large τ approaches plain momentum."""
    self_tuning: bool = Field(default=False, exclude_if=lambda is_on: not is_on)
    """Whether the study adapts its clip norm and each tensor's learning rate (`protocol.settings.self_tuning`)."""
    tuning_version: Literal[1, 2] = Field(default=1, exclude_if=lambda version: version == 1)
    """With 2, self-tuning also fits `Standardize`, centres linear layers, and gives pretrained weights small steps."""
    weight_decay: Annotated[float, Field(ge=0)] = Field(0.0, exclude_if=lambda decay: decay == 0)
    """λ: each step also shrinks the weights by the share ηλ (Loshchilov and Hutter, 2019)."""

    def contradictions(self, quorum: int) -> Iterator[str]:
        if self.learning_rate * self.weight_decay >= 1:
            yield f"strategy.weight_decay: expected less than {1 / self.learning_rate:g}, which would erase the weights"


class FedAdagrad(StrategySettings):
    """FedAdagrad (Reddi et al. 2021)."""

    keeps_state: ClassVar[bool] = True
    takes_sums: ClassVar[bool] = True
    name: Literal["fedadagrad"]
    weights: Weights = "examples"
    learning_rate: Positive
    """η, the server's learning rate."""
    beta_1: Decay = 0.0
    tau: Positive = 1e-3


class Median(StrategySettings):
    """The coordinate-wise median (Yin et al. 2018)."""

    name: Literal["median"]


class TrimmedMean(StrategySettings):
    """The coordinate-wise trimmed mean (Yin et al. 2018)."""

    name: Literal["trimmed-mean"]
    byzantine: Count
    """The number of Byzantine clients to tolerate. That many values are trimmed at each end."""

    def contradictions(self, quorum: int) -> Iterator[str]:
        if quorum <= 2 * self.byzantine:
            yield (
                f"strategy.byzantine: expected less than half of {quorum}, the quorum, so that updates remain after "
                "trimming"
            )


class MultiKrum(StrategySettings):
    """The mean of the updates that are closest to their nearest neighbours (Blanchard et al. 2017)."""

    name: Literal["multi-krum"]
    byzantine: Count
    """f, the number of Byzantine clients to tolerate."""
    select: Count | None = None
    """m, how many updates are averaged; None selects all but f."""
    weights: Literal["examples", "uniform"] = "uniform"

    def contradictions(self, quorum: int) -> Iterator[str]:
        if quorum < 2 * self.byzantine + 3:
            yield (
                "strategy.byzantine: multi-krum needs 2f + 3 updates to tolerate f Byzantine sites, but f is "
                f"{self.byzantine} and the quorum is only {quorum}"
            )
        elif self.select is not None and self.select > quorum - self.byzantine:
            most = quorum - self.byzantine
            yield f"strategy.select: expected at most {most}, the quorum minus strategy.byzantine, got {self.select}"


Strategy = Annotated[
    FedAvg | FedAvgM | FedAdaptive | FedAdagrad | Median | TrimmedMean | MultiKrum, Field(discriminator="name")
]
