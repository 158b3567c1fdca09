"""A client's local training without differential privacy, and the `Assignment` that asks it to train for a round."""

from pathlib import Path
from typing import Any

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.protocol.settings import FederationSettings
from tests.support.settings import client_settings


def forbid_noise(count: int) -> Any:
    raise AssertionError(f"{count} draws of noise in a training without privacy")


def make_local_training(folder: Path, settings: FederationSettings, client: str = "birch") -> LocalTraining:
    """Return a client's training on the file own.npz. The training fails if it draws any noise."""
    site_settings = client_settings(client, settings).model_copy(update={"data": "own.npz"})
    return LocalTraining(site_settings, folder, normals=forbid_noise, uniforms=forbid_noise)


def make_assignment(settings: FederationSettings, model: bytes) -> Assignment:
    """Return birch's assignment to train `model` in round 0."""
    agreement = client_settings("birch", settings).agreement[0]
    return Assignment(agreement, settings, round=0, model=model, mechanism=None, checkpointer=NO_CHECKPOINTS)
