"""The result of auditing one round."""

from dataclasses import dataclass

from fedbucket.client.privacy.audit import AuditResult


@dataclass(frozen=True)
class Audited:
    """What one round claims, and what canaries could tell.

    Attributes:
        claimed: ε of one round at δ.
        if_masks_fail: the same then, where clients share their noise.
        confidence: with which all bounds hold together.
        found: the lower bound that canaries give; None where there is no single release that they could try.
        trained: the lower bound that training on neighbouring data gives; None where that was not tried.
        trainings: in each of the two worlds.
        round: for a table model with a plan, the round's number and kind.
        largest_move: for such a round, the most that one unit moved its sum, relative to the claimed bound.
        trained_general: as `trained`, for models that take the general path.
    """

    unit: str
    adjacency: str
    delta: float
    claimed: float
    confidence: float
    found: AuditResult | None
    trained: AuditResult | None
    trainings: int
    if_masks_fail: float | None = None
    round: tuple[int, str] | None = None
    largest_move: float | None = None
    trained_general: AuditResult | None = None

    @property
    def kept(self) -> bool:
        """Whether the audit leaves the claim standing."""
        if self.largest_move is not None and not self.largest_move <= 1:
            return False
        results = (self.found, self.trained, self.trained_general)
        return all(result is None or result.epsilon <= self.claimed for result in results)
