"""A large base is hashed in pieces, once per round, and few copies of it stay in memory.

The *base* is a model's frozen weights.
"""

import gc
import hashlib
import weakref

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedbucket.local.run import run_federation
from fedbucket.networks.pytorch.model_weights import frozen_weights, tensor_digests
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.model_weights.tensor_digests import checksum_of, digest_of, has_values
from fedbucket.networks.pytorch.model_weights.weights import arrays_of
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.weights import layout
from fedbucket.studies.create import new_federation
from tests.support.neural.tasks import assignment, make_task, separable, study, trainer

VALUES = torch.arange(210.0).reshape(5, 6, 7).sin() * 100
TENSORS = {
    **{str(dtype): VALUES.to(dtype) for dtype in (torch.bfloat16, torch.half, torch.double, torch.int8, torch.bool)},
    "transposed": VALUES.permute(2, 0, 1),
    "strided": VALUES.reshape(-1)[::3],
    "one column": VALUES[:1, :1, 0],
    "expanded": VALUES[0, 0, :1].expand(40),
    "scalar": torch.tensor(2.0, dtype=torch.bfloat16),
    "empty": torch.zeros(0, 3),
}


@pytest.mark.parametrize("piece_elements", [1, 5, 50, 2**18])
def test_digest_is_independent_of_the_piece_size(monkeypatch, piece_elements):
    monkeypatch.setattr(tensor_digests, "_PIECE_ELEMENTS", piece_elements)
    arrays = arrays_of(TENSORS)
    assert digest_of(TENSORS) == hashlib.sha256(layout.dump(arrays, {})).hexdigest()
    for name, tensor in TENSORS.items():
        assert has_values(tensor, arrays[name])
        assert checksum_of(tensor) == checksum_of(tensor.contiguous())
    changed = VALUES.clone()
    changed[-1, -1, -1] += 1
    assert checksum_of(changed) != checksum_of(VALUES)
    assert not has_values(changed, VALUES.numpy())


class FrozenBaseModel(nn.Module):
    def __init__(self, base):
        super().__init__()
        self.base = nn.Parameter(base, requires_grad=False)
        self.head = nn.Linear(8, 2)
        # Create a reference cycle, so that only the garbage collector can free this model.
        self.head.register_forward_hook(self.ignore_output)

    def ignore_output(self, *_):
        pass

    def forward(self, inputs):
        return self.head(inputs * self.base[:8].float())


def data(*_):
    return TensorDataset(*separable(columns=8))


@pytest.mark.parametrize("privacy", ["none", "example", "client"])
def test_a_round_with_shared_metrics_hashes_the_base_once(monkeypatch, privacy):
    task = make_task(model=lambda: FrozenBaseModel(torch.ones(8)), data=data)
    settings = study(privacy)
    settings = settings.model_copy(update={"metrics": settings.metrics.model_copy(update={"share": "open"})})
    model = initial_model(task, settings)
    hashed = []

    def recording_digest(base):
        hashed.append(list(base))
        return digest_of(base)

    monkeypatch.setattr(frozen_weights, "digest_of", recording_digest)
    monkeypatch.setattr(frozen_weights, "_digests", {})  # as in a new process
    assert trainer(task, settings)(assignment(settings, model)).metrics
    assert hashed == [["base"]]


@pytest.mark.parametrize(
    ("base", "reason"),
    [
        (torch.ones(8).to(torch.float8_e4m3fn), "dtype float8_e4m3fn"),
        (torch.ones(8, dtype=torch.complex64), "dtype complex64"),
        (torch.ones(8, device="meta"), "meta device"),
        (torch.ones(8).to_sparse(), "sparse"),
    ],
)
def test_an_unsupported_frozen_weight_is_refused_by_name(base, reason):
    with pytest.raises(TaskError, match=f"frozen weight base .*{reason}.*bfloat16"):
        initial_model(make_task(model=lambda: FrozenBaseModel(base), data=data), study("none"))


@pytest.mark.slow
def test_run_holds_at_most_two_copies_of_a_large_base(tmp_path):
    alive = weakref.WeakSet()
    alive_counts = []

    def model():
        # This base takes 18 MiB. A base counts as large above 16 MiB.
        module = FrozenBaseModel(torch.ones(9 * 2**20, dtype=torch.bfloat16))
        alive.add(module)
        alive_counts.append(len(alive))
        return module

    new_federation(tmp_path / "study", epsilon=None, masked=False)
    changes = {"rounds": 2, "train.local_epochs": 1, "train.batch_size": 96}
    gc.disable()  # only fedbucket's own calls of `gc.collect` may free a model
    try:
        run_federation(
            tmp_path / "study/federation.toml", tmp_path / "run", changes=changes, tasks={"model": model, "data": data}
        )
    finally:
        gc.enable()
    assert max(alive_counts) == 2
