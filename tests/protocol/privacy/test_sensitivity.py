"""The sensitivity formulas bound how far an update moves between two neighbouring data sets.

In the comments, η is the learning rate, C the clipping norm and n the declared number of examples.
"""

import math

import numpy as np
import pytest
import torch

from fedbucket.networks.pytorch.privacy.one_step import one_step
from fedbucket.protocol.privacy.sensitivity import (
    client_sensitivity,
    example_sensitivity,
    one_step_sensitivity,
    output_perturbation_sensitivity,
    softmax_sensitivity,
)
from tests.support.neural.clipped import ordered_slots, slots_without_row


@pytest.fixture
def generator():
    return np.random.default_rng(0)


ADJACENCIES = ["add-or-remove", "replace-one"]


def softmax_regression():
    model = torch.nn.Linear(5, 3, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model


def cross_entropy(output, target):
    return torch.nn.functional.cross_entropy(output, target)


def rows(generator, count):
    """Return `count` random inputs of norm 1, and their random classes."""
    x = torch.tensor(generator.standard_normal((count, 5)), dtype=torch.float32)
    return x / x.norm(dim=1, keepdim=True), torch.tensor(generator.integers(3, size=count))


def neighbour(x, y, adjacency):
    """Return the data set with its first row removed, or with that row's input negated."""
    if adjacency == "add-or-remove":
        return x[1:], y[1:]
    return torch.cat([-x[:1], x[1:]]), y


def distance(one, other):
    differences = (one[name] - other[name] for name in one)
    squared_distance = sum((difference**2).sum() for difference in differences)
    return math.sqrt(squared_distance)


def test_replace_one_adjacency_doubles_the_sensitivity():
    assert client_sensitivity(0.5) == 1.0  # always 2C, because a client's data set is replaced
    assert example_sensitivity(0.5, "add-or-remove") == 0.5
    assert example_sensitivity(0.5, "replace-one") == 1.0
    # One step: ηC/n, with η = 4, C = 1 and n = 200.
    assert one_step_sensitivity(4.0, 1.0, 200, "add-or-remove") == 0.02
    assert one_step_sensitivity(4.0, 1.0, 200, "replace-one") == 0.04
    # E steps on a loss with Lipschitz constant L: EηL/n.
    descent = {"learning_rate": 0.1, "lipschitz": 2.0, "smoothness": 1.0, "steps": 5, "declared_examples": 100}
    assert output_perturbation_sensitivity(**descent, adjacency="add-or-remove") == pytest.approx(0.01)
    assert output_perturbation_sensitivity(**descent, adjacency="replace-one") == pytest.approx(0.02)


@pytest.mark.lengthy
@pytest.mark.parametrize("adjacency", ADJACENCIES)
def test_one_step_sensitivity_is_tight(generator, adjacency):
    settings = {"learning_rate": 4.0, "clip_norm": 0.3, "declared_examples": 10}
    bound = one_step_sensitivity(adjacency=adjacency, **settings)
    farthest = 0.0
    for _ in range(10):
        x, y = rows(generator, 10)
        # A slot is a row's position in the sum. The other rows keep their slots when one row is removed.
        slots = ordered_slots(10)
        slots_of_neighbour = slots_without_row(slots, 0) if adjacency == "add-or-remove" else slots
        update = one_step(softmax_regression(), cross_entropy, x, y, slots=slots, **settings)
        neighbour_update = one_step(
            softmax_regression(), cross_entropy, *neighbour(x, y, adjacency), slots=slots_of_neighbour, **settings
        )
        farthest = max(farthest, distance(update, neighbour_update))
    assert 0.99 * bound < farthest <= bound


@pytest.mark.parametrize("adjacency", ADJACENCIES)
def test_convex_steps_stay_within_their_sensitivity(generator, adjacency):
    rate = 3.9  # just below the limit of 2/smoothness = 4
    steps = 20
    declared = 6
    # On inputs of norm 1, softmax regression without a bias has the Lipschitz constant √2 and the smoothness ½.
    bound = output_perturbation_sensitivity(rate, math.sqrt(2), 0.5, steps, declared, adjacency)

    def descend(x, y):
        model = softmax_regression()
        for _ in range(steps):
            # The bound assumes that the summed loss is divided by the declared number of rows, not the actual one.
            summed_loss = cross_entropy(model(x), y) * len(x)
            (gradient,) = torch.autograd.grad(summed_loss / declared, model.weight)
            with torch.no_grad():
                model.weight -= rate * gradient
        return {"weight": model.weight.detach().double().numpy()}

    for _ in range(5):
        x, y = rows(generator, declared)
        moved = distance(descend(x, y), descend(*neighbour(x, y, adjacency)))
        assert 0 < moved <= bound


def test_a_learning_rate_beyond_the_convex_bound_is_refused():
    with pytest.raises(ValueError, match="learning_rate: expected at most 2/smoothness = 4"):
        output_perturbation_sensitivity(
            learning_rate=4.1, lipschitz=1.0, smoothness=0.5, steps=1, declared_examples=100, adjacency="replace-one"
        )


def test_bad_values_are_refused_by_their_names():
    with pytest.raises(ValueError, match="adjacency: expected one of 'add-or-remove', 'replace-one', got 'remove'"):
        example_sensitivity(1.0, "remove")
    with pytest.raises(ValueError, match="declared_examples"):
        one_step_sensitivity(1.0, 1.0, 0, "replace-one")
    with pytest.raises(ValueError, match="clip_norm"):
        client_sensitivity(math.inf)
    with pytest.raises(ValueError, match="lipschitz"):
        output_perturbation_sensitivity(0.1, math.nan, 1.0, 5, 100, "replace-one")
    with pytest.raises(ValueError, match="steps"):
        output_perturbation_sensitivity(0.1, 1.0, 1.0, 0, 100, "replace-one")
    with pytest.raises(ValueError, match="examples: expected at most 1048576 for several steps"):
        softmax_sensitivity(0.1, 2, 2**20 + 1, "replace-one")
