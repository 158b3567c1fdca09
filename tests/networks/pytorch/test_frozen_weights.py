"""Frozen weights (the *base*) are not exchanged, and a party with different frozen weights is refused.

`task(folder, source)` writes or overwrites folder/task.py, and loads it. An *adapter* holds only the trainable weights.
"""

from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch

import fedbucket
from fedbucket.aggregator.rounds import start
from fedbucket.networks.pytorch.model_weights import frozen_weights
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.model_weights.snapshots import tensors_of
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.public import BASE
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import first_model
from tests.support.federations.federation import Federation
from tests.support.neural.task_file import task, write_data, write_task
from tests.support.settings import federation_settings

FROZEN_ENCODER = """
def model():
    encoder, head = torch.nn.Linear(2, 16), torch.nn.Linear(16, 3)
    with torch.no_grad():
        encoder.weight.copy_({value} * torch.arange(32.0).reshape(16, 2).cos())
        encoder.bias.zero_()
    return torch.nn.Sequential(encoder.requires_grad_(False), torch.nn.Tanh(), head)
"""
ADAPTER = {"2.weight", "2.bias"}  # the trainable weights of FROZEN_ENCODER
RANDOM_FROZEN_LAYER = """
def model():
    return torch.nn.Sequential(torch.nn.Linear(2, 4).requires_grad_(False), torch.nn.Linear(4, 3))
"""


def frozen_encoder_source(value: float = 1.0) -> str:
    return FROZEN_ENCODER.replace("{value}", str(value))


def run(folder: Path, rounds: int = 2) -> Federation:
    from tests.support.neural.local_training import make_local_training

    settings = federation_settings(rounds=rounds, train={"learning_rate": 1.0, "local_epochs": 5})
    federation = Federation(settings)
    for seed, client in enumerate(settings.roster):
        (folder / client).mkdir()
        write_task(folder / client, frozen_encoder_source())
        write_data(folder / client / "own.npz", seed=seed)
        federation.learners[client] = make_local_training(folder / client, settings, client)
    start(federation.parent_bucket, settings, initial_model(task(folder, frozen_encoder_source()), settings))
    federation.run()
    return federation


def test_files_hold_trained_weights_and_the_base_digest(tmp_path: Path):
    federation = run(tmp_path)
    federation.assert_sound()
    files = [*federation.models, *map(federation.parent_bucket.read, federation.uploads())]
    assert len(files) == 3 + 2 * len(federation.settings.roster)  # models 0 to 2, and two rounds of updates
    for file in files:
        assert layout.load(file).keys() == ADAPTER
    assert len({layout.layout_of(model).metadata[BASE] for model in federation.models}) == 1
    assert federation.models[2] != federation.models[1]


def test_load_puts_the_trained_weights_on_the_base(tmp_path: Path):
    federation = run(tmp_path, rounds=1)
    (tmp_path / "model.safetensors").write_bytes(federation.models[1])
    module = fedbucket.load(tmp_path / "model.safetensors", tmp_path / "task.py")
    state = module.state_dict()
    assert torch.equal(state["0.weight"], torch.arange(32.0).reshape(16, 2).cos())
    assert np.array_equal(state["2.weight"], layout.load(federation.models[1])["2.weight"])


def test_client_with_another_base_is_refused(tmp_path: Path):
    from tests.support.neural.local_training import make_assignment, make_local_training

    settings = federation_settings()
    first = initial_model(task(tmp_path, frozen_encoder_source()), settings)
    write_data(tmp_path / "own.npz")
    write_task(tmp_path, frozen_encoder_source(1.001))
    with pytest.raises(TaskError, match=r"freezes different weights than the study started with: expected SHA-256"):
        make_local_training(tmp_path, settings)(make_assignment(settings, first))


def test_parent_cannot_replace_frozen_weights(tmp_path: Path):
    from tests.support.neural.local_training import make_assignment, make_local_training

    settings = federation_settings()
    honest = layout.load(initial_model(task(tmp_path, frozen_encoder_source()), settings))
    whole = task(tmp_path, frozen_encoder_source(9.0)).model(0).state_dict()
    write_data(tmp_path / "own.npz")
    write_task(tmp_path, frozen_encoder_source())
    hostile = {name: tensor.numpy() for name, tensor in whole.items()} | honest
    with pytest.raises(TaskError, match=r"has different values for 0\.weight, which the task freezes"):
        make_local_training(tmp_path, settings)(make_assignment(settings, layout.dump(hostile, {})))


def test_random_frozen_weights_are_exchanged(tmp_path: Path):
    """Each party would draw different values for such weights, so they cannot be part of the base."""
    first = initial_model(task(tmp_path, RANDOM_FROZEN_LAYER), federation_settings())
    assert set(layout.load(first)) == {"0.weight", "0.bias", "1.weight", "1.bias"}
    assert BASE not in layout.layout_of(first).metadata


def test_an_adapter_starts_a_federation_on_its_own_base_only(tmp_path: Path):
    trained = tmp_path / "adapter.safetensors"
    settings = federation_settings()
    trained.write_bytes(initial_model(task(tmp_path, frozen_encoder_source()), settings))
    assert first_model(tmp_path / "task.py", settings, trained) == trained.read_bytes()
    write_task(tmp_path, frozen_encoder_source(2.0))
    with pytest.raises(TaskError, match=r"adapter\.safetensors was trained on another base"):
        first_model(tmp_path / "task.py", settings, trained)


def test_full_initial_model_must_match_the_base(tmp_path: Path):
    file = tmp_path / "whole.safetensors"
    settings = federation_settings()
    whole = task(tmp_path, frozen_encoder_source()).model(seed=7).state_dict()
    arrays = {name: tensor.numpy() for name, tensor in whole.items()}
    file.write_bytes(layout.dump(arrays, {}))
    first_weights = layout.load(first_model(tmp_path / "task.py", settings, file))
    assert first_weights.keys() == ADAPTER
    assert np.array_equal(first_weights["2.weight"], whole["2.weight"])
    write_task(tmp_path, frozen_encoder_source(2.0))
    with pytest.raises(TaskError, match=r"for another base: .*task\.py freezes different values for 0\.weight"):
        first_model(tmp_path / "task.py", settings, file)


def test_a_checkpoint_holds_no_frozen_weights(tmp_path: Path):
    module = task(tmp_path, frozen_encoder_source()).model(0)
    assert tensors_of(module).keys() == ADAPTER


def test_an_unchanged_base_is_hashed_once_and_a_changed_one_is_refused(monkeypatch):
    base = {"weight": torch.rand(64)}
    digest = frozen_weights.digest_of(base)
    hashing = Mock(wraps=frozen_weights.digest_of)
    monkeypatch.setattr(frozen_weights, "digest_of", hashing)
    for _ in range(3):
        frozen_weights.check_base_digest({"weight": base["weight"].clone()}, digest, "model()")
    assert hashing.call_count == 1

    with pytest.raises(TaskError, match="freezes different weights"):
        frozen_weights.check_base_digest(base, "0" * 64, "model()")
    base["weight"][5] += 1
    with pytest.raises(TaskError, match="freezes different weights"):
        frozen_weights.check_base_digest(base, digest, "model()")
