"""The probe finds state that starts after the preflight, also where few synthetic rows can show it."""

from itertools import count

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import fedbucket
from fedbucket.protocol.errors import UnsupportedModel
from tests.support.federations.connected import Federation, poll

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")]

ROWS = 20
TOKENS = torch.full((ROWS, 3), 2), torch.zeros(ROWS, dtype=torch.int64)


def weigh_by_previous_label(model, is_warm):
    labels = [0]

    def loss(output, target):
        weight = 1 + labels[-1] if is_warm() else 1
        labels.append(target.item())
        return weight * cross_entropy(output, target)

    return loss


def add_memory_to_every_sixth_loss(model, is_warm):
    calls = count(1)
    labels = []

    def loss(output, target):
        labels.append(target.item())
        is_due = is_warm() and next(calls) % 6 == 4
        weight = len(labels) if is_due else 1
        return weight * cross_entropy(output, target)

    return loss


def smooth_gradient_in_a_hook(model, is_warm):
    mean = torch.zeros_like(model[2].weight)

    def smooth(layer, *_):
        gradient = layer.weight.grad
        if is_warm() and gradient is not None:
            gradient += mean
            mean.lerp_(gradient, 0.1)

    model[2].register_full_backward_hook(smooth)
    return lambda output, target: cross_entropy(output, target) + 0 * target.item()  # item() needs the general path


@pytest.mark.parametrize("plant", [weigh_by_previous_label, add_memory_to_every_sixth_loss, smooth_gradient_in_a_hook])
def test_state_in_a_model_of_tokens_is_refused_in_its_first_round(tmp_path, plant):
    """A row of zeros is all padding, so only the row of ones has a gradient."""
    model = nn.Sequential(nn.Embedding(4, 2, padding_idx=0), nn.Flatten(), nn.Linear(6, 2, bias=False))
    fedbucket.new_from_model(tmp_path / "loop", model, {"north": ROWS}, rounds=3)
    federation = Federation(tmp_path)
    client = federation.connect()
    is_warm = False
    loss = plant(model, lambda: is_warm)
    poll(client).train(model, TOKENS, loss)
    federation.sweep()

    is_warm = True
    with pytest.raises(UnsupportedModel, match="keeps state"):
        poll(client).train(model, TOKENS, loss)
    assert federation.count_charges() == 1
