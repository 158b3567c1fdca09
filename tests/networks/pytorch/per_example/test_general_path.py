"""The general path, which computes one example at a time, and the choice between it and the vectorised path.

An example must change the sum only by its own clipped gradient, even if the model keeps state between calls.

A *slot* is a position in the batch. `slots` holds each slot's row number, or PADDING_SLOT if the slot is empty.
"""

import random
import sys
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.secret_slots import PADDING_SLOT
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath
from fedbucket.networks.pytorch.per_example.lazy_rows import LazyRows
from fedbucket.networks.pytorch.per_example.model_state import ModelState
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel, PathChooser, copy_trained, is_typical_length
from fedbucket.networks.pytorch.per_example.row_sums import LazyClippedGradients
from fedbucket.protocol.errors import TrainingPaused, UnsupportedModel
from tests.support.neural.clipped import PausesOnce
from tests.support.neural.tasks import assignment, make_task, study, trainer


@dataclass(slots=True)
class Slotted:
    sign: int = 1


class Stateful(nn.Module):
    """Misbehaves on a positive input. Its gradient depends on every kind of state that could record that input."""

    def __init__(self, misbehave):
        super().__init__()
        self.misbehave = misbehave
        self.attribute = 1
        self.seen = []
        self.nested = {"inner": (Slotted(),)}
        self.weight = nn.Parameter(torch.ones(1))
        # A small frozen weight is restored from a copy. `base` is too large for that, and is watched for writes.
        self.frozen = nn.Parameter(torch.ones(1), requires_grad=False)
        self.base = nn.Parameter(torch.ones(20_000), requires_grad=False)
        self.buffer = nn.Buffer(torch.ones(1))
        self.expanded = torch.ones(1).expand(3)
        self.array = np.ones(1)
        self.generator = torch.Generator()
        self.numpy_generator = np.random.default_rng(0)

    def draw(self):
        model_draws = torch.rand(1, generator=self.generator).item(), self.numpy_generator.random()
        return [torch.rand(1).item(), np.random.rand(), random.random(), *model_draws]

    def forward(self, x):
        if x > 0:
            self.misbehave(self)
        # Every factor of `tensors` and `others` is 1 until `misbehave` changes it.
        tensors = self.buffer * self.frozen * self.base[7] * self.expanded[1]
        list_sign = (-1) ** len(self.seen)
        others = self.attribute * list_sign * self.nested["inner"][0].sign * float(self.array[0])
        mean_draw = sum(self.draw()) / 5
        added_attribute = getattr(self, "new", 1)
        state_factor = mean_draw * tensors * others * added_attribute
        return (state_factor * self.weight**2).sum()


# Ways in which `Stateful` can record an input in its state.
REMEMBERS = {
    "buffer": lambda model: model.buffer.neg_(),
    "buffer in the graph": lambda model: model.buffer.mul_(-model.weight),
    "attribute": lambda model: setattr(model, "attribute", -1),
    "new attribute": lambda model: setattr(model, "new", -1),
    "list": lambda model: model.seen.append(1),
    "slot": lambda model: setattr(model.nested["inner"][0], "sign", -1),
    "array": lambda model: model.array.fill(-1),
    "expanded tensor": lambda model: model.expanded[0].neg_(),
    "weight.data": lambda model: model.weight.data.neg_(),
    "requires_grad": lambda model: model.weight.requires_grad_(requires_grad=False),
    "frozen": lambda model: setattr(model.frozen, "data", -model.frozen),
    "one value of the base": lambda model: model.base[7].neg_(),
    "base.data": lambda model: model.base.data.neg_(),
    "hook": lambda model: model.register_forward_hook(lambda layer, inputs, output: -output),
    "tensor hook": lambda model: model.weight.register_hook(torch.neg),
}
MISBEHAVES = REMEMBERS | {
    "seeds torch": lambda _: torch.default_generator.manual_seed(1),
    "seeds NumPy": lambda _: np.random.seed(5),
    "seeds Python": lambda _: random.seed(5),
    "draws more": Stateful.draw,
    "raises": lambda _: 1 / 0,
    "exits": lambda _: sys.exit(),
    "NaN": lambda model: setattr(model, "attribute", np.nan),
}
# Only row 0 is positive, so only that row makes `Stateful` misbehave.
ROWS = [(torch.tensor([1.0 - index]), torch.zeros(1)) for index in range(40)]


def output_as_loss(output, _):
    return output


def sum_gradients(model, slots, rows=ROWS, checkpoints=NO_CHECKPOINTS, own_model=None, seed=0):
    torch.manual_seed(seed)
    gradients = LazyClippedGradients(model, output_as_loss, 1.0, own_model)
    return gradients(LazyRows(len(rows), rows.__getitem__, block=16), slots, checkpoints).tensors["weight"]


def sum_neighbours(make, rows=ROWS):
    """Return the sums with and without row 0, and of that row alone."""
    slots = np.arange(len(rows))
    whole = sum_gradients(make(), slots, rows)
    without = sum_gradients(make(), np.where(slots != 0, slots, PADDING_SLOT), rows)
    alone = sum_gradients(make(), np.where(slots == 0, slots, PADDING_SLOT), rows)
    return whole, without, alone


@pytest.mark.lengthy
@pytest.mark.parametrize("case", MISBEHAVES)
def test_an_example_changes_the_sum_by_its_own_term_alone(case):
    whole, without, alone = sum_neighbours(lambda: Stateful(MISBEHAVES[case]))
    assert without > 25  # each of the other 39 rows contributes between 0 and 1
    assert alone.abs() <= 1
    assert (whole - without - alone).abs() < 1e-12


def test_bound_fails_without_restoring_the_state(monkeypatch):
    monkeypatch.setattr(ModelState, "restore", lambda _: None)
    whole, without, _ = sum_neighbours(lambda: Stateful(REMEMBERS["attribute"]))
    # Row 0 now flips the sign of all later gradients, whose sum exceeds 25.
    assert (whole - without).abs() > 50


@pytest.mark.lengthy
@pytest.mark.parametrize("scale", [1e-42, 1e10, 1e30, 3e38])
def test_the_bound_holds_for_any_weights_that_a_parent_chooses(scale):
    def make():
        model = Stateful(REMEMBERS["weight.data"])
        model.weight.data.fill_(scale)
        return model

    whole, without, _ = sum_neighbours(make)
    assert (whole - without).abs() <= 1


def test_every_example_gets_fresh_random_numbers():
    draws = []
    model = Stateful(lambda model: draws.extend(model.draw()))
    for seed in (1, 2):
        sum_gradients(model, np.arange(4), ROWS[:1] * 4, seed=seed)
    assert len(set(draws)) == 2 * 4 * 5  # seeds × examples × generators


@pytest.mark.parametrize(("case", "expected"), [("attribute", 0), ("base.data", 1)])
def test_a_frozen_base_is_loaded_again_only_after_a_write(case, expected):
    """All four examples misbehave. The base is loaded at most once, because the loaded values are then kept."""
    model = Stateful(REMEMBERS[case])
    loads = []

    def load_base():
        loads.append(1)
        return {"base": torch.ones(20_000)}

    sum_gradients(model, np.arange(4), ROWS[:1] * 4, own_model=OwnModel(load_base=load_base))
    assert len(loads) == expected
    assert (model.base == 1).all()


def test_a_sum_resumes_to_the_same_bytes():
    model = Stateful(MISBEHAVES["raises"])
    checkpoints = PausesOnce()
    with pytest.raises(TrainingPaused):
        sum_gradients(model, np.arange(40), checkpoints=checkpoints)
    assert checkpoints.saved.place["slots"] == 16  # one block of `sum_gradients` is done
    # The checkpoint must override the different slots and seed of the resumed call.
    assert sum_gradients(model, np.arange(40)[::-1], checkpoints=checkpoints, seed=9) == sum_gradients(
        model, np.arange(40)
    )


class Widths(nn.Module):
    """Flips its output's sign at each new input width. `item()` prevents vmap at width 2 or with a negative weight."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1))
        self.widths = set()

    def forward(self, x):
        self.widths.add(x.shape[1])
        if x.shape[1] == 2 or self.weight < 0:
            x = x.sum().item()
        sign = (-1) ** len(self.widths)
        return (sign * x * self.weight).sum()


@pytest.mark.parametrize("width", [2, 3])
def test_model_state_does_not_leak_between_the_paths(width):
    widths = [width] + [1, 2] * 20  # width 1 takes the vectorised path, and width 2 the general path
    rows = [(torch.ones(1, size), torch.zeros(1)) for size in widths]
    whole, without, _ = sum_neighbours(Widths, rows)
    # If the model remembers no earlier width, each of the 41 rows has the clipped gradient -1.
    assert (whole.item(), without.item()) == pytest.approx((-41, -40))


@pytest.mark.parametrize("weight", [1.0, -1.0])
@pytest.mark.parametrize("value", [0.0, np.nan])
@pytest.mark.parametrize("widths", [(1, 2, 37, 64), (64, 37, 2, 1)])
def test_path_depends_only_on_the_shape(widths, value, weight):
    """The chooser tries vmap with the initial weight, so a negative weight from the parent cannot change the path."""
    model = Widths()
    initial_model = copy_trained(model)
    model.weight.data.fill_(weight)
    chooser = PathChooser(GeneralPath(model, output_as_loss), initial_model, is_typical_length)
    paths = {width: chooser.is_vectorised((torch.full((1, width), value), torch.zeros(1))) for width in widths}
    assert paths == {1: True, 2: False, 37: False, 64: True}  # vmap fails at width 2, and 37 is not a typical length
    assert model.weight.item() == weight
    assert model.widths == set()


class Aliased(nn.Linear):
    """Reads its weight through a list, where the vectorised path does not see it."""

    def __init__(self):
        super().__init__(37, 2)
        self.aliases = [self.weight]

    def forward(self, x):
        return x @ self.aliases[0].T + self.bias


class DrawsFromNumpy(nn.Linear):
    def forward(self, x):
        return super().forward(x) + np.random.rand()


@pytest.mark.parametrize(
    ("model", "expected"),
    [
        (nn.Linear(37, 2), True),
        (nn.Sequential(nn.Dropout(), nn.Linear(37, 2)), True),
        (Aliased(), False),
        (nn.Sequential(nn.Dropout(), Aliased()), False),
        (DrawsFromNumpy(37, 2), False),
    ],
)
def test_fixed_length_is_vectorised_only_if_correct(model, expected):
    """37 is not a typical length, but these models accept no other. All examples share it, so it is not rare."""
    chooser = PathChooser(GeneralPath(model, functional.cross_entropy), OwnModel(), is_typical_length)
    assert chooser.is_vectorised((torch.zeros(1, 37), torch.zeros(1).long())) == expected


def pool_by_mean(vectors):
    return vectors.mean(1)


def pool_by_last(vectors):
    return vectors[:, -1]


@pytest.mark.parametrize(("pool", "expected"), [(pool_by_mean, False), (pool_by_last, True)])
def test_a_series_of_typical_length_is_vectorised_and_a_bag_is_not(pool, expected):
    """The input is a *bag* if the model ignores the order of its vectors. Bags are assumed to vary in size."""

    def pooled_loss(output, target):
        return functional.cross_entropy(pool(output), target)

    general = GeneralPath(nn.Linear(3, 2), pooled_loss)
    row = torch.zeros(1, 64, 3), torch.zeros(1).long()
    assert PathChooser(general, OwnModel(), is_typical_length).is_vectorised(row) == expected
    # Without a rule for typical lengths, even a bag is vectorised.
    assert PathChooser(general, OwnModel()).is_vectorised(row)


def remember_any_positive_input(old, x):
    return -1 if x > 0 else old


def remember_last_input(_, x):
    return x.item()


@pytest.mark.parametrize("deployed", [False, True])
@pytest.mark.parametrize("remember", [remember_any_positive_input, remember_last_input], ids=["once", "last"])
def test_unrestorable_state_is_refused_on_every_attempt(remember, deployed):
    outside = [1]  # state in a closure, which restoring the model does not reset

    class Leaky(nn.Linear):
        def forward(self, x):
            factor = outside[0]
            outside[0] = remember(outside[0], x.sum())
            return factor * super().forward(x)

    def identical_rows(*_):
        return [(torch.ones(1), 0)] * 96

    task = make_task(model=lambda: Leaky(1, 2), data=identical_rows)
    settings = study("example")
    training = trainer(task, settings, deployed)
    first = assignment(settings, initial_model(task, settings), 0, is_first=True)

    def attempt():
        if deployed:
            training(first)
        else:
            training.run_preflight(settings)

    for _ in range(2):
        with pytest.raises(UnsupportedModel, match="depends on the example before it"):
            attempt()
