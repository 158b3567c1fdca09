"""A round reuses memory instead of copying, and still never writes into a model, a module or a checkpoint."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.networks.pytorch.model_weights.snapshots import resume, snapshot, tensors_of
from fedbucket.networks.pytorch.model_weights.weights import arrays_of, keep_values
from fedbucket.networks.pytorch.optimizer import LocalOptimizer
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import EXAMPLES, Federation
from tests.support.neural.clipped import PausesOnce

pytestmark = pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")


def test_starting_weights_are_copied_only_where_the_file_differs():
    stored = {"same": np.full(3, 0.1, np.float32), "rounded": np.full(3, 0.1, np.float32)}
    data = layout.dump(stored, {})
    state = {"same": torch.full((3,), 0.1), "rounded": torch.full((3,), 0.1).half(), "frozen": torch.ones(3)}
    expected = arrays_of(state)
    kept = keep_values(state, data)
    for tensor in state.values():
        tensor.add_(1)
    np.testing.assert_equal(kept, expected)
    assert np.shares_memory(kept["same"], np.frombuffer(data, np.uint8))


def take_step(module, optimizer):
    module(torch.ones(1, 2)).sum().backward()
    optimizer.step()


def test_a_resumed_optimizer_does_not_write_into_its_checkpoint():
    module = nn.Linear(2, 2)
    optimizer = LocalOptimizer(module.parameters(), "adamw", 0.1)
    take_step(module, optimizer)
    saved = snapshot(tensors_of(module), optimizer, {})
    assert np.shares_memory(saved.arrays["weights/weight"], module.weight.detach().numpy())
    file = layout.dump(saved.arrays, {})
    unchanged = bytes(bytearray(file))
    checkpointer = PausesOnce()
    checkpointer.saved = saved._replace(arrays=layout.load(file))

    resumed = LocalOptimizer(module.parameters(), "adamw", 0.1)
    resume(checkpointer, tensors_of(module), resumed)
    take_step(module, resumed)

    assert resumed.state[0]["step"] == 2
    assert file == unchanged


@pytest.mark.parametrize("is_masked", [False, True])
def test_a_round_leaves_the_scripts_module_and_the_global_model_unchanged(tmp_path, is_masked):
    module = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 2))
    before = copy.deepcopy(module.state_dict())
    options = {"epsilon": None, "local_epochs": 1, "secure_aggregation": is_masked}
    fedbucket.new_from_model(tmp_path / "loop", module, EXAMPLES, **options)
    federation = Federation(tmp_path)

    def answer(site, round_):
        inputs = torch.randn(EXAMPLES[site], 3)
        round_.train(module, (inputs, (inputs[:, 0] > 0).long()))
        np.testing.assert_equal(dict(round_.weights), federation.model(0))

    federation.answer_round(answer)
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)
    assert not np.array_equal(federation.model(1)["0.weight"], federation.model(0)["0.weight"])
