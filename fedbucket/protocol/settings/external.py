"""The rules of `trainer = "external"`, where each client trains and submits its updates from its own script."""

from collections.abc import Iterator

from fedbucket.protocol.settings.federation_fields import EXTERNAL, FederationFields

INITIAL_WEIGHTS = "initial.safetensors"
"""The file beside federation.toml from which such a federation starts."""


def list_external_conflicts(settings: FederationFields) -> Iterator[str]:
    """Yield the settings that conflict with an external trainer, whose training fedbucket does not control."""
    trainer = f'trainer = "{EXTERNAL}"'
    if settings.protects_persons:
        yield (
            f'privacy.unit: {trainer} protects one "example" or one "client". To protect a person, make one example '
            "of each person's rows"
        )
    if settings.protects_examples and settings.privacy.mechanism != "dp-sgd" and settings.train.local_epochs > 1:
        yield f'train.local_epochs: {trainer} with unit "example" takes one step per round: expected 1'
    if settings.table is not None:
        yield f"table: {trainer} reads no table: remove either [table] or `trainer`"
    if settings.study is not None and settings.study.task_sha256 is not None:
        yield f"study.task_sha256: {trainer} runs no task: leave out --task"
    if settings.metrics.share == "noised":
        yield (
            f"metrics.share: with {trainer}, nothing bounds the effect of one example on a script's metrics, so noise "
            'cannot protect it: expected "none" or "open"'
        )
