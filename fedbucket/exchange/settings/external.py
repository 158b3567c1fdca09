"""The rules of `trainer = "external"`, where each client's own code trains and fedbucket sees only finished weights."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fedbucket.exchange.settings.federation import FederationSettings

EXTERNAL = "external"
"""The value of `trainer`, and of `task` in an agreement on such a federation."""
INITIAL_WEIGHTS = "initial.safetensors"
"""The file beside federation.toml from which such a federation starts."""


def list_external_conflicts(settings: "FederationSettings") -> Iterator[str]:
    """Yield the settings that cannot hold without control of the training."""
    trainer = f'trainer = "{EXTERNAL}"'
    if settings.guarantee is not None and settings.guarantee.unit != "client":
        yield (
            f'privacy.unit: {trainer} needs mechanism = "ornstein-uhlenbeck" with unit = "client". Noise on finished '
            f"weights cannot protect one {settings.guarantee.unit}, whose influence must be clipped during training. "
            "For that, write the training as a task: `fedbucket new NAME --epsilon 4` creates one"
        )
    if settings.table is not None:
        yield f"table: {trainer} reads no table: remove one of the two"
    if settings.study is not None and settings.study.task_sha256 is not None:
        yield f"study.task_sha256: {trainer} runs no task: leave out --task"
    if settings.metrics.share != "none":
        yield f'metrics.share: {trainer} uploads only weights: expected "none"'
