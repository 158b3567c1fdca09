"""The sum of clipped per-example gradients: its value, its sensitivity, and the models that it refuses.

Before the first sum, a *trial* runs the model on one synthetic row to find the layers that can be *hooked*. The
gradients of a hooked layer are computed from its inputs and the gradients of its outputs.

A *slot* is a position in the batch. It holds either a row or padding.
"""

import math
import subprocess
import sys
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional

from fedbucket.client.privacy.secret_slots import random_slots
from fedbucket.networks.pytorch.per_example.clipped_sum import ClippedGradients, UnsupportedModel
from fedbucket.networks.pytorch.per_example.layer_hooks import find_layers
from tests.security.regressions.count import correct_count
from tests.support.neural.clipped import (
    clipped_gradient_sum,
    ordered_slots,
    reference_clipped_sum,
    slots_without_row,
    use_float32_sums,
)


class Tied(nn.Module):
    """A linear layer whose weight is an embedding too."""

    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(6, 4)
        self.decoder = nn.Linear(4, 6)
        self.decoder.weight = self.embedding.weight

    def forward(self, x):
        return self.decoder(self.embedding(x.argmax(dim=1)).tanh())


class LayerUsedTwice(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 6)
        self.head = nn.Linear(6, 3)

    def forward(self, x):
        return self.head(self.linear(self.linear(x).tanh()))


class Sequence(nn.Module):
    """A linear layer that sees several rows per example, then one that sees their mean."""

    def __init__(self):
        super().__init__()
        self.rows = nn.Linear(3, 5)
        self.head = nn.Linear(5, 3)

    def forward(self, x):
        sequences = x.reshape(len(x), 2, 3)
        hidden = self.rows(sequences).tanh()
        return self.head(hidden.mean(dim=1))


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.attention = nn.MultiheadAttention(3, 1, batch_first=True)
        self.head = nn.Linear(6, 3)

    def forward(self, x):
        rows = x.reshape(len(x), 2, 3)
        return self.head(self.attention(rows, rows, rows, need_weights=False)[0].flatten(1))


class InPlace(nn.Module):
    """Modifies tensors in place: the inputs of two layers, and an output that was computed under `no_grad`.

    Autograd allows this because torch copies those inputs.
    """

    def __init__(self):
        super().__init__()
        self.attention = nn.MultiheadAttention(3, 1, batch_first=True)
        self.across = nn.Linear(2, 2)
        self.head = nn.Linear(12, 12)

    def forward(self, x):
        rows = torch.cat([x, x.sin()]).reshape(2, 2, 3)
        rows += self.attention(rows, rows, rows, need_weights=False)[0]
        rows += self.across(rows.mT).mT
        with torch.no_grad():
            guess = self.head(rows.reshape(1, 12))
        guess += rows.reshape(1, 12)
        return self.head(guess)


class Product(torch.autograd.Function):
    """Uses a weight in a custom autograd function, which no torch function mode can observe."""

    generate_vmap_rule = True

    @staticmethod
    def forward(x, weight):
        return x @ weight.T

    @staticmethod
    def setup_context(ctx, inputs, output):
        ctx.save_for_backward(*inputs)

    @staticmethod
    def backward(ctx, gradient):
        x, weight = ctx.saved_tensors
        return gradient @ weight, gradient.T @ x


class HiddenWeightUse(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 3)

    def forward(self, x):
        return self.linear(x) + Product.apply(x.sin(), self.linear.weight)


class SharedBias(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(6, 3)
        self.second = nn.Linear(6, 3)
        self.second.bias = self.first.bias
        self.scale = nn.Parameter(torch.tensor(0.5))

    def forward(self, x):
        return self.first(x) + self.scale * self.second(x.cos())


class LinearByKeywords(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(3, 6))
        self.bias = nn.Parameter(torch.zeros(3))

    def forward(self, x):
        return functional.linear(weight=self.weight, bias=self.bias, input=x)


class TokenEmbedding(nn.Module):
    def __init__(self, **options):
        super().__init__()
        self.words = nn.Embedding(4, 5, padding_idx=1, **options)
        self.head = nn.Linear(5, 3)

    def forward(self, x):
        tokens = (x * 2).abs().long() % 4  # six tokens from a vocabulary of four, so some repeat
        position_weights = torch.arange(1, 7)[:, None]
        return self.head((self.words(tokens) * position_weights).mean(dim=1))


class Recurrent(nn.Module):
    def __init__(self, layer, **options):
        super().__init__()
        self.layer = layer(2, 4, batch_first=True, **options)
        directions = 2 if options.get("bidirectional") else 1
        width = options.get("proj_size", 4) * directions
        self.head = nn.Linear(width, 3)

    def forward(self, x):
        outputs, _ = self.layer(x.reshape(len(x), 3, 2))
        return self.head(outputs[:, -1])


def recurrent_weight_names(*suffixes):
    """Return the hooked weights of a `Recurrent` model. `suffixes` are torch's layer suffixes, such as "l0_reverse"."""
    return {"head.weight", *(f"layer.weight_{kind}_{suffix}" for suffix in suffixes for kind in ("ih", "hh"))}


class Frames(nn.Module):
    """Applies a layer to each frame of a video, or each slice of a volume, and averages the outputs."""

    def __init__(self, layer):
        super().__init__()
        self.layer = layer

    def forward(self, x):
        return self.layer(x.flatten(0, 1)).unflatten(0, x.shape[:2]).mean(1)


class UnbatchedConvolution(nn.Module):
    """Convolves each image without a batch dimension."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Conv2d(1, 3, (2, 3))

    def forward(self, x):
        return torch.stack([self.layer(image).flatten() for image in x])


def convolution(channels, kernel, **options):
    layer = nn.Conv2d(1, channels, kernel, **options)
    return nn.Sequential(nn.Unflatten(1, (1, 2, 3)), layer, nn.Flatten())


class ChannelsLast(nn.GroupNorm):
    def forward(self, x):
        images = x.view(-1, 2, 2, 4).permute(0, 3, 1, 2)  # the four channels stay last in memory
        return super().forward(images).flatten(1)


def frozen():
    model = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))
    model[0].requires_grad_(requires_grad=False)
    model[2].bias.requires_grad_(requires_grad=False)
    return model


def parametrised():
    return nn.Sequential(nn.utils.parametrizations.weight_norm(nn.Linear(6, 5)), nn.Tanh(), nn.Linear(5, 3))


# Each entry has a function that builds the model, and the names of the weights whose layers are hooked. A layer is
# not hooked if it runs twice, shares a parameter, or has an input that is later changed in place. Unsupported layers
# and options, such as Conv3d and padding="same", are not hooked either.
MODELS = {
    "all linear": (
        lambda: nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3, bias=False)),
        {"0.weight", "2.weight"},
    ),
    "convolutions": (
        lambda: nn.Sequential(
            nn.Unflatten(1, (1, 2, 3)), nn.Conv2d(1, 4, 2), nn.GroupNorm(2, 4), nn.ReLU(), nn.Flatten(), nn.Linear(8, 3)
        ),
        {"1.weight", "5.weight"},
    ),
    "a strided, dilated convolution": (lambda: convolution(4, 3, stride=2, padding=2, dilation=2), {"1.weight"}),
    "a convolution that sees one patch": (lambda: convolution(3, (2, 3)), {"1.weight"}),
    "a convolution in groups": (
        lambda: nn.Sequential(
            nn.Unflatten(1, (2, 1, 3)), nn.Conv2d(2, 4, (1, 2), groups=2), nn.Flatten(), nn.Linear(8, 3)
        ),
        {"3.weight"},  # a grouped convolution is not hooked
    ),
    "a convolution with four channels": (
        lambda: nn.Sequential(convolution(4, 2), nn.Linear(8, 3)),
        {"0.1.weight", "1.weight"},
    ),
    "norms of single examples": (
        lambda: nn.Sequential(
            nn.Unflatten(1, (2, 3)), nn.InstanceNorm1d(2, affine=True), nn.Flatten(), nn.LayerNorm(6), nn.Linear(6, 3)
        ),
        {"4.weight"},
    ),
    "a convolution of several images": (
        lambda: nn.Sequential(nn.Unflatten(1, (2, 1, 3, 1)), Frames(nn.Conv2d(1, 3, (2, 1))), nn.Flatten()),
        {"1.layer.weight"},
    ),
    "a convolution of one image": (lambda: nn.Sequential(nn.Unflatten(1, (1, 2, 3)), UnbatchedConvolution()), set()),
    "a convolution with padding by name": (lambda: convolution(3, 3, padding="same"), set()),
    "no linear layer": (
        lambda: nn.Sequential(nn.Unflatten(1, (1, 1, 2, 3)), nn.Conv3d(1, 3, (1, 2, 3)), nn.Flatten()),
        set(),
    ),
    "a convolution of a signal": (
        lambda: nn.Sequential(nn.Unflatten(1, (1, 6)), nn.Conv1d(1, 3, 6), nn.Flatten()),
        {"1.weight"},
    ),
    "smooth activations": (
        lambda: nn.Sequential(nn.Linear(6, 3), nn.Mish(inplace=True), nn.SiLU(), nn.Mish()),
        {"0.weight"},
    ),
    "a norm with channels last": (lambda: nn.Sequential(nn.Linear(6, 16), ChannelsLast(2, 4)), {"0.weight"}),
    "a tied weight": (Tied, set()),
    "a layer used twice": (LayerUsedTwice, {"head.weight"}),
    "a layer on several rows": (Sequence, {"rows.weight", "head.weight"}),
    "an embedding with repeated tokens": (TokenEmbedding, {"words.weight", "head.weight"}),
    "an embedding that scales by frequency": (lambda: TokenEmbedding(scale_grad_by_freq=True), {"head.weight"}),
    "an LSTM": (lambda: Recurrent(nn.LSTM), recurrent_weight_names("l0")),
    "a deep bidirectional LSTM": (
        lambda: Recurrent(nn.LSTM, num_layers=2, bidirectional=True),
        recurrent_weight_names("l0", "l0_reverse", "l1", "l1_reverse"),
    ),
    "an LSTM without biases": (lambda: Recurrent(nn.LSTM, bias=False), recurrent_weight_names("l0")),
    "an LSTM with a projection": (lambda: Recurrent(nn.LSTM, proj_size=2), recurrent_weight_names("l0")),
    "a GRU": (lambda: Recurrent(nn.GRU), recurrent_weight_names("l0")),
    "a deep bidirectional GRU": (
        lambda: Recurrent(nn.GRU, num_layers=2, bidirectional=True),
        recurrent_weight_names("l0", "l0_reverse", "l1", "l1_reverse"),
    ),
    "a GRU without biases": (lambda: Recurrent(nn.GRU, bias=False), recurrent_weight_names("l0")),
    "attention": (Attention, {"attention.in_proj_weight", "attention.out_proj.weight", "head.weight"}),
    "changes in place": (InPlace, {"attention.in_proj_weight", "attention.out_proj.weight"}),
    "a weight with a hidden use": (HiddenWeightUse, set()),
    "a shared bias": (SharedBias, set()),
    "functional.linear with keyword arguments": (LinearByKeywords, {"weight"}),
    "frozen parameters": (frozen, {"2.weight"}),
    "a parametrised weight": (parametrised, {"2.weight"}),
}


def build_model(name):
    build, _ = MODELS[name]
    return build()


def batch(generator, size=7):
    x = torch.tensor(generator.standard_normal((size, 6)), dtype=torch.float32)
    return x, torch.tensor(generator.integers(3, size=size))


def joint_norm(tensors):
    """Return the Euclidean norm of the tensors, taken as one vector."""
    squared_norms = [float(tensor.square().sum()) for tensor in tensors]
    return math.sqrt(sum(squared_norms))


def distance(one, other):
    return joint_norm(one.tensors[name] - other.tensors[name] for name in one.tensors)


SMALL_MODEL_SCRIPT = """
import sys
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from tests.support.neural.clipped import clipped_gradient_sum
model = nn.Sequential(nn.Unflatten(1, (1, 2, 2)), nn.Conv2d(1, 5, 2), nn.Flatten(), nn.LayerNorm(5), nn.Linear(5, 3))
clipped_gradient_sum(model, cross_entropy, torch.ones(8, 4), torch.zeros(8).long(), 1.0)
print({"torch._dynamo", "sympy"} & sys.modules.keys())  # importing these would slow down a function's cold start
"""


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:LSTM with projections is not supported with oneDNN")  # from the reference loop
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("clip_norm", [0.2, 1.0, 1e6])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_the_sum_is_that_of_examples_taken_one_by_one(generator, name, clip_norm, dtype):
    torch.manual_seed(1)
    model = build_model(name).to(dtype)
    x, y = batch(generator)
    x = x.to(dtype)
    expected = reference_clipped_sum(model, x, y, clip_norm)
    sums = clipped_gradient_sum(model, functional.cross_entropy, x, y, clip_norm, micro_batch=16).tensors
    assert sums.keys() == expected.keys()
    for parameter, total in sums.items():
        assert total.dtype == torch.float64
        torch.testing.assert_close(total, expected[parameter], rtol=1e-5, atol=1e-6)


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:LSTM with projections is not supported with oneDNN")
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("clip_norm", [0.2, 1e6])
def test_float32_sum_matches_within_rounding_error(generator, name, clip_norm):
    torch.manual_seed(1)
    model = build_model(name)
    x, y = batch(generator, 20)
    slots = random_slots(20, 32, generator.random)
    with use_float32_sums():  # sum in float32, although the model is small
        sums = clipped_gradient_sum(model, functional.cross_entropy, x, y, clip_norm, slots=slots).tensors
    torch.testing.assert_close(sums, reference_clipped_sum(model, x, y, clip_norm), rtol=1e-4, atol=2e-5)


def test_wide_embedding_is_clipped_per_example_in_chunks():
    torch.manual_seed(1)
    width = 2**13  # a chunk of 2¹⁸ elements then holds only 5 of the 12 examples
    model = nn.Sequential(nn.Embedding(9, width), nn.Flatten(), nn.Linear(6 * width, 3)).double()
    x = torch.randint(9, (12, 6))
    y = torch.randint(3, (12,))
    sums = clipped_gradient_sum(model, functional.cross_entropy, x, y, 100.0).tensors
    torch.testing.assert_close(sums, reference_clipped_sum(model, x, y, 100.0))


def loss_with_positional_reduction(output, y):
    return functional.cross_entropy(output, y, None, None, -100, None, "none")[0]


LOSSES = {
    "class weights": nn.CrossEntropyLoss(weight=torch.tensor([0.5, 2.0, 1.0])),
    "an ignored class": partial(functional.cross_entropy, ignore_index=1),
    "smoothed labels": partial(functional.cross_entropy, label_smoothing=0.1),
    "one hot": lambda output, y: functional.mse_loss(output, functional.one_hot(y, 3).float()),
    "a target changed in place": lambda output, y: functional.cross_entropy(output, y.mul_(1)),
    "a sum": partial(functional.cross_entropy, reduction="sum"),
    "no reduction": lambda output, y: functional.cross_entropy(output, y, reduction="none")[0],
    "no reduction, by position": loss_with_positional_reduction,
}


@pytest.mark.parametrize("name", LOSSES)
def test_the_loss_is_that_of_a_batch_of_one(generator, name):
    model = nn.Linear(6, 3)
    loss = LOSSES[name]
    x, y = batch(generator, 20)
    expected = torch.zeros(3)
    for row, label in zip(x.split(1), y.split(1), strict=True):
        row_loss = loss(model(row), label)
        (gradient,) = torch.autograd.grad(row_loss, model.bias)
        expected += gradient.nan_to_num()  # a NaN gradient counts as zero
    bias_sum = clipped_gradient_sum(model, loss, x, y, clip_norm=1e6).tensors["bias"]
    torch.testing.assert_close(bias_sum.float(), expected)


@pytest.mark.lengthy
def test_small_model_imports_neither_dynamo_nor_sympy():
    done = subprocess.run([sys.executable, "-c", SMALL_MODEL_SCRIPT], capture_output=True, text=True, check=True)
    assert done.stdout == "set()\n"


@pytest.mark.parametrize("name", MODELS)
def test_unshared_single_use_layers_are_hooked(generator, name):
    build, expected = MODELS[name]
    model = build()
    parameters = {name: p.detach() for name, p in model.named_parameters() if p.requires_grad}
    x, y = batch(generator, 1)
    assert set(find_layers(model, functional.cross_entropy, parameters, x, y)) == expected


@pytest.mark.parametrize(
    "later", [lambda layer, x: layer(layer(x).tanh()), lambda layer, x: x @ layer.weight + layer.bias]
)
def test_sum_is_correct_if_the_model_changes_after_its_trial(generator, later):
    calls = []  # kept outside the model, because the model's attributes are restored after use

    class ChangesAfterTrial(nn.Module):
        def __init__(self):
            super().__init__()
            self.linear = nn.Linear(6, 6)

        def forward(self, x):
            calls.append(1)
            if len(calls) == 1:
                return self.linear(x)
            return later(self.linear, x)

    model = ChangesAfterTrial()
    x, y = batch(generator)
    sums = clipped_gradient_sum(model, functional.cross_entropy, x, y, 0.5).tensors
    torch.testing.assert_close(sums["linear.weight"], reference_clipped_sum(model, x, y, 0.5)["linear.weight"])


@pytest.mark.lengthy
@pytest.mark.parametrize("micro_batch", [1, 2, 7, 100])
def test_the_result_does_not_depend_on_the_micro_batch(generator, micro_batch):
    torch.manual_seed(1)
    model = build_model("convolutions")
    x, y = batch(generator)
    whole = clipped_gradient_sum(model, functional.cross_entropy, x, y, 0.5).tensors
    sums = clipped_gradient_sum(model, functional.cross_entropy, x, y, 0.5, micro_batch).tensors
    for name in whole:
        torch.testing.assert_close(sums[name], whole[name], rtol=1e-5, atol=1e-7)


@pytest.mark.lengthy
def test_no_more_than_a_micro_batch_is_computed_at_a_time(generator):
    runs = []

    class Counted(nn.Linear):
        def forward(self, x):
            runs.append(len(x))
            return super().forward(x)

    x, y = batch(generator, 40)
    # The 40 rows take 48 slots. A micro-batch is rounded down to a multiple of 16, or to 1 if it is smaller than 16.
    for micro_batch, batches in ((100, 1), (47, 2), (16, 3), (15, 48), (1, 48)):
        runs.clear()
        gradients = ClippedGradients(Counted(6, 3), functional.cross_entropy, 1.0, micro_batch)
        gradients(x, y, ordered_slots(40))
        # Under vmap, forward() runs once per micro-batch, and sees a batch of one row.
        assert runs == [1] * (1 + batches), "the trial, then the batches"
        gradients(x, y, ordered_slots(40))
        assert len(runs) == 1 + 2 * batches  # the trial is not repeated


@pytest.mark.parametrize(
    ("layers", "batches"),
    [
        ([nn.Linear(6, 3)], 1),
        ([nn.Linear(6, 8192), nn.Linear(8192, 3)], 2),  # activations that fill the CPU cache
        ([nn.Unflatten(1, (1, 2, 3)), nn.Conv2d(1, 3, 2), nn.Flatten()], 2),  # a convolution, however small
        ([nn.Linear(6, 500), nn.Linear(500, 700), nn.Linear(700, 3)], 2),  # limited by the number of weights
        ([nn.Linear(6, 1500), nn.Linear(1500, 1500)], 3),  # over 2²¹ weights
        ([nn.Linear(6, 600), nn.Unflatten(1, (600, 1)), nn.Linear(1, 32), nn.Flatten()], 3),  # a long sequence
        # a frozen part, whose activations are unknown
        ([nn.Linear(6, 6).requires_grad_(requires_grad=False), nn.Linear(6, 3)], 3),
    ],
)
def test_default_micro_batch_follows_the_model_size(generator, layers, batches):
    """The 192 rows take three micro-batches of 64, two of at most 128, or a single larger one."""
    runs = []
    layers[0].register_forward_pre_hook(lambda *_: runs.append(1))
    x, y = batch(generator, 192)
    ClippedGradients(nn.Sequential(*layers), functional.cross_entropy, 1.0)(x, y, ordered_slots(192))
    assert len(runs) == 1 + batches, "the trial, then the batches"


def test_one_example_moves_the_sum_by_at_most_the_clip_norm(generator):
    torch.manual_seed(1)
    model = build_model("convolutions")
    x, y = batch(generator, 20)
    x = x * torch.logspace(-3, 3, 20)[:, None]
    slots = random_slots(20, 32, generator.random)
    moves = []
    for i in range(20):
        others = torch.arange(20) != i
        full = clipped_gradient_sum(model, functional.cross_entropy, x, y, 0.25, slots=slots)
        without_row = clipped_gradient_sum(
            model, functional.cross_entropy, x[others], y[others], 0.25, slots=slots_without_row(slots, i)
        )
        moves.append(distance(full, without_row))
    assert 0.25 * (1 - 1e-9) < max(moves) <= 0.25


@pytest.mark.parametrize("has_hidden_layer", [False, True])
def test_bound_holds_for_weights_that_magnify_rounding(generator, has_hidden_layer):
    """A malicious parent's weights make the outputs differences of huge numbers, so only rounding errors remain."""
    x = torch.tensor(generator.standard_normal((135, 200)), dtype=torch.float32)
    y = torch.tensor(generator.integers(3, size=135))
    torch.manual_seed(1)
    if has_hidden_layer:
        model = nn.Sequential(nn.Linear(200, 32), nn.Tanh(), nn.Linear(32, 3))
    else:
        model = nn.Sequential(nn.Linear(200, 3))
    row_basis = torch.linalg.qr(x.double().T).Q
    huge = 1e8 * torch.randn(model[0].weight.shape, dtype=torch.float64)
    with torch.no_grad():
        # Make the weights orthogonal to every row, so that their exact products with the rows are zero.
        model[0].weight.copy_(huge - huge @ row_basis @ row_basis.T)
    slots = random_slots(135, 144, generator.random)
    whole = clipped_gradient_sum(model, functional.cross_entropy, x, y, 0.25, slots=slots)
    reduced = clipped_gradient_sum(
        model, functional.cross_entropy, x[1:], y[1:], 0.25, slots=slots_without_row(slots, 0)
    )
    assert distance(whole, reduced) <= 0.25


def test_a_zero_in_one_row_changes_no_formula_for_the_others():
    """Torch has two formulas for the gradient of prod(), and chooses by whether any factor in the batch is zero.

    One formula divides the product by each factor. Here the product underflows to zero, so the formulas disagree.
    """
    model = nn.Linear(1, 2)
    model.load_state_dict({"weight": torch.tensor([[0.0], [-0.01]]), "bias": torch.tensor([1e-44, 0.01])})
    x = torch.eye(64, 1)  # only row 0 has the input 1, which makes its second output exactly zero
    y = torch.ones(64)
    slots = ordered_slots(64)
    summed = partial(clipped_gradient_sum, model, lambda output, _: output.prod(1).mean(), clip_norm=0.01)
    with_row = summed(x, y, slots=slots)
    without_row = summed(x[1:], y[1:], slots=slots_without_row(slots, 0))
    assert distance(with_row, without_row) <= 0.01


def test_clipped_norm_is_just_below_the_bound(generator):
    torch.manual_seed(1)
    for name in ("all linear", "convolutions", "attention"):
        x, y = batch(generator, 1)
        sums = clipped_gradient_sum(build_model(name), functional.cross_entropy, x, y, 1e-3).tensors
        norm = joint_norm(sums.values())
        assert 1e-3 * (1 - 1e-11) < norm <= 1e-3


@pytest.mark.lengthy
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("name", MODELS)
def test_a_large_gradient_is_clipped_in_every_precision(generator, name, dtype):
    def steep_loss(output, target):
        return 100 * functional.cross_entropy(output, target)

    torch.manual_seed(1)
    x, y = batch(generator, 1)
    sums = clipped_gradient_sum(build_model(name).to(dtype), steep_loss, x.to(dtype), y, 1.0).tensors
    assert 1 - 1e-9 < joint_norm(sums.values()) <= 1


@pytest.mark.parametrize("bad", [math.nan, math.inf])
@pytest.mark.parametrize("name", ["all linear", "convolutions"])
def test_non_finite_gradient_counts_as_zero(generator, name, bad):
    torch.manual_seed(1)
    model = build_model(name)
    x, y = batch(generator)
    expected = clipped_gradient_sum(model, functional.cross_entropy, x, y, 0.5).tensors
    bad_row = torch.tensor([[bad, bad, -bad, bad, -bad, bad]])
    inputs = torch.cat([x[:3], bad_row, x[3:]])
    targets = torch.cat([y[:3], y[:1], y[3:]])
    clipped = clipped_gradient_sum(model, functional.cross_entropy, inputs, targets, 0.5)
    assert clipped.non_finite == 1
    for parameter in expected:
        torch.testing.assert_close(clipped.tensors[parameter], expected[parameter], rtol=1e-5, atol=1e-7)


def soft_target_loss(output, y):
    soft_target = (y + output.detach()) / 2
    return nn.BCELoss()(output, soft_target)


# Losses for which torch validates the input, and raises an error on NaN.
VALIDATING_LOSSES = {
    "binary cross entropy": nn.BCELoss(),
    "a target that the model gives": soft_target_loss,
    "a distribution": lambda output, y: -torch.distributions.Normal(output, 1.0).log_prob(y).mean(),
}


@pytest.mark.parametrize("name", VALIDATING_LOSSES)
def test_overflow_in_one_row_raises_no_error(name):
    model = nn.Sequential(nn.Linear(1, 2, bias=False), nn.Linear(2, 1), nn.Sigmoid())
    with torch.no_grad():
        # For the input 3, both hidden units overflow, and their difference is NaN.
        model[0].weight.fill_(3e38)
        model[1].weight.copy_(torch.tensor([1.0, -1.0]))
    x = torch.tensor([[0.0], [3.0]])
    y = torch.ones(2, 1)
    clipped = clipped_gradient_sum(model, VALIDATING_LOSSES[name], x, y, 1e6)
    assert clipped.non_finite == 1
    finite_row_loss = VALIDATING_LOSSES[name](model(x[:1]), y[:1])
    (expected,) = torch.autograd.grad(finite_row_loss, model[1].bias)
    torch.testing.assert_close(clipped.tensors["1.bias"].float(), expected)
    with pytest.raises((RuntimeError, ValueError)):  # outside private training, torch still validates
        VALIDATING_LOSSES[name](model(x), y)


def test_out_of_range_index_in_one_row_raises_no_error():
    class Shifted(nn.Embedding):
        def forward(self, x):
            return super().forward(x + self.offset)

    model = nn.Sequential(Shifted(10, 3), nn.Linear(3, 3))
    model[0].register_buffer("offset", torch.tensor(1))
    # The offset moves only the last row's index, 9, out of the embedding's range. That row's vector becomes NaN.
    clipped = clipped_gradient_sum(model, functional.cross_entropy, torch.arange(10), torch.zeros(10).long(), 1.0)
    assert clipped.non_finite == 1


@pytest.mark.parametrize("rows", [15, 16])
def test_failure_on_padding_is_independent_of_the_row_count(rows):
    """Of the 16 slots, 15 rows leave one for padding and 16 rows leave none. Both cases must fail alike."""

    def one_based_loss(output, y):
        """Expect labels that count from 1, and so fail on padding, whose label is 0."""
        return -output.log_softmax(1).gather(1, y[:, None] - 1).mean()

    with pytest.raises(RuntimeError, match="out of bounds"):
        clipped_gradient_sum(nn.Linear(6, 3), one_based_loss, torch.ones(rows, 6), torch.ones(rows).long(), 1.0)


def test_a_layer_with_two_names_keeps_its_parameters(generator):
    layer = nn.Linear(6, 6)
    weight = layer.weight
    clipped_gradient_sum(nn.Sequential(layer, nn.Tanh(), layer), functional.cross_entropy, *batch(generator), 1.0)
    assert layer.weight is weight


def test_loss_without_a_gradient_is_refused(generator):
    def detached_loss(output, _):
        return output.detach().sum()

    with pytest.raises(UnsupportedModel, match="the loss has no gradient"):
        clipped_gradient_sum(nn.Linear(6, 3), detached_loss, *batch(generator), 1.0)


def test_empty_batch_sums_to_zero():
    clipped = clipped_gradient_sum(
        nn.Linear(6, 3), functional.cross_entropy, torch.zeros(0, 6), torch.zeros(0).long(), 1.0
    )
    assert clipped.non_finite == 0
    for name, total in clipped.tensors.items():
        assert (total == 0).all(), name


def test_dropout_differs_between_examples():
    model = nn.Sequential(nn.Dropout(0.5), nn.Linear(6, 3))
    clipped = clipped_gradient_sum(model, functional.cross_entropy, torch.ones(200, 6), torch.zeros(200).long(), 1e6)
    # With one mask for all examples, the columns of the kept inputs would be equal, and the others zero.
    columns = clipped.tensors["1.weight"].norm(dim=0)
    assert len(columns.unique()) == 6


class FirstSeen(nn.Module):
    """Stores the mean of its first input, as layers with data-dependent initialisation do."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 3)
        self.seen = None

    def forward(self, x):
        if self.seen is None:
            self.seen = x.detach().mean(dim=0)
        return self.linear(x - self.seen)


class RunningMean(nn.Module):
    """Keeps a running mean in a buffer that it replaces."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 3)
        self.register_buffer("mean", torch.zeros(6))

    def forward(self, x):
        self.mean = 0.5 * self.mean + 0.5 * x.detach().mean(dim=0)
        return self.linear(x - self.mean)


class Centred(nn.Module):
    """Normalises by the batch mean without using a batch normalisation layer."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 3)

    def forward(self, x):
        rows = self.linear(x)
        return rows - 0.5 * rows.mean(dim=0)


@pytest.mark.parametrize("model", [FirstSeen, RunningMean, Centred])
def test_no_state_passes_between_examples(generator, model):
    x, y = batch(generator, 40)
    x = 3 * x + 2
    sums = []
    slots = ordered_slots(40)
    for first_row, row_slots in ((0, slots), (1, slots_without_row(slots, 0))):
        torch.manual_seed(3)
        gradients = ClippedGradients(model(), functional.cross_entropy, 0.25, micro_batch=16)
        sums.append(gradients(x[first_row:], y[first_row:], row_slots))
    assert distance(*sums) <= 0.25


def test_one_row_cannot_change_later_predictions_through_a_buffer():
    """If the infinite row 0 reached the running mean, later rows would be classified wrongly too."""
    model = RunningMean()
    x = torch.zeros(640, 6)
    y = torch.ones(640).long()
    # With this bias, every row of zeros is correctly predicted as class 1.
    model.linear.bias.data = torch.tensor([0.0, 1.0, 0.0])
    x[0] = math.inf
    assert correct_count(model, x, y, ordered_slots(640)) == 639


def test_correct_predictions_are_counted_even_if_the_model_fails_on_padding():
    # Padding consists of zeros, for which gather() gets the invalid index -1.
    model = perturbed_linear(lambda x: x.gather(1, x.long() - 1))
    x = torch.ones(15, 6)
    assert correct_count(model, x, model(x).argmax(1), ordered_slots(15)) == 15


def test_sum_is_correct_if_the_synthetic_trial_fails(generator):
    def loss_that_fails_the_trial(output, target):
        # Real examples arrive wrapped by vmap, and the trial's synthetic row does not.
        if not torch._C._functorch.is_functorch_wrapped_tensor(target):
            raise ValueError("expected a real example")
        return functional.cross_entropy(output, target)

    torch.manual_seed(1)
    model = build_model("all linear")
    x, y = batch(generator)
    sums = clipped_gradient_sum(model, loss_that_fails_the_trial, x, y, 0.25).tensors
    for name, expected in reference_clipped_sum(model, x, y, 0.25).items():
        torch.testing.assert_close(sums[name], expected, rtol=1e-4, atol=1e-6)


def test_the_model_is_left_as_it_was(generator):
    model = build_model("convolutions")
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    clipped_gradient_sum(model, functional.cross_entropy, *batch(generator), 1.0)
    for name, tensor in model.state_dict().items():
        assert (tensor == before[name]).all(), name
    for parameter in model.parameters():
        assert parameter.grad is None
        assert parameter.requires_grad


@pytest.mark.parametrize(
    "layer",
    [
        nn.BatchNorm1d(6),
        nn.BatchNorm2d(6, track_running_stats=False),
        nn.SyncBatchNorm(6),
        nn.LazyBatchNorm1d(),
        nn.InstanceNorm1d(6, track_running_stats=True),
    ],
)
def test_a_layer_with_batch_statistics_is_refused_by_name(layer):
    model = nn.Sequential(nn.Linear(6, 6), nn.Sequential(nn.ReLU(), layer))
    with pytest.raises(UnsupportedModel, match=rf"layer '1\.1'.*got {type(layer).__name__}.*replace it with GroupNorm"):
        clipped_gradient_sum(model, functional.cross_entropy, torch.zeros(2, 6), torch.zeros(2).long(), 1.0)


@pytest.mark.parametrize("model", [Recurrent(nn.RNN), nn.Sequential(nn.GRUCell(6, 3))])
def test_unvectorisable_recurrent_layers_are_refused(model):
    with pytest.raises(UnsupportedModel, match=r"layer '(layer|0)': .* got (RNN|GRUCell); replace it with LSTM"):
        clipped_gradient_sum(model, functional.cross_entropy, torch.zeros(2, 6), torch.zeros(2).long(), 1.0)


@pytest.mark.parametrize("layer", [nn.LSTM, nn.GRU])
def test_packed_sequences_are_refused_by_name(generator, layer):
    class Packed(Recurrent):
        def forward(self, x):
            packed = nn.utils.rnn.pack_padded_sequence(x.reshape(len(x), 3, 2), [3], batch_first=True)
            _, (hidden, _) = self.layer(packed)
            return self.head(hidden[-1])

    with pytest.raises(UnsupportedModel, match="packs its sequences"):
        clipped_gradient_sum(Packed(layer), functional.cross_entropy, *batch(generator), 1.0)


class Branching(nn.Linear):
    """Chooses a fast path from its input's values, as models with attention masks do."""

    checks_tracing = False  # whether it checks `is_compiling()` first, and then avoids the branch on values

    def forward(self, x):
        may_branch = not (self.checks_tracing and torch.compiler.is_compiling())
        if may_branch and (x != 0).all():
            return super().forward(x)
        return super().forward(torch.where(x == 0, 0.0, x))


def test_data_dependent_branch_is_refused_unless_avoidable(generator):
    with pytest.raises(UnsupportedModel, match=r"branches on an example's values .*: write it with torch.where"):
        clipped_gradient_sum(Branching(6, 3), functional.cross_entropy, *batch(generator), 1.0)
    traceable = Branching(6, 3)
    traceable.checks_tracing = True
    x, y = batch(generator)
    sums = clipped_gradient_sum(traceable, functional.cross_entropy, x, y, 0.5).tensors
    torch.testing.assert_close(
        sums["weight"], reference_clipped_sum(traceable, x, y, 0.5)["weight"], rtol=1e-5, atol=1e-6
    )
    assert not torch.compiler.is_compiling()


def perturbed_linear(perturbation):
    """Return a linear layer that first adds `perturbation(|x|)` to its input x."""

    class PerturbedLinear(nn.Linear):
        def forward(self, x):
            return super().forward(x + perturbation(x.abs()))

    return PerturbedLinear(6, 3)


def embed_with_max_norm(x):
    table = torch.ones(99, 1)
    vectors = functional.embedding(x.long(), table, max_norm=0.5)
    return vectors.sum(-1)


# Each key is a fragment of the expected error message.
ROW_COUPLING_MODELS = {
    "RReLU draws": lambda: nn.Sequential(nn.Linear(6, 3), nn.RReLU()),
    "Embedding with max_norm scales": lambda: nn.Sequential(nn.Linear(6, 3), nn.Embedding(6, 3, max_norm=1.0)),
    "rrelu, which draws": lambda: perturbed_linear(lambda x: functional.rrelu(x, training=True)),
    "lstsq, which lets": lambda: perturbed_linear(lambda x: torch.linalg.lstsq(x.T, x.T).solution),
    "roll on a single number, which lets": lambda: perturbed_linear(lambda x: x.sum().roll(1)),
    "poisson, which draws": lambda: perturbed_linear(torch.poisson),
    "binomial, which draws": lambda: perturbed_linear(lambda x: torch.binomial(x, torch.full_like(x, 0.5))),
    "standard_gamma, which draws": lambda: perturbed_linear(
        lambda x: torch.distributions.Gamma(x, 1.0, validate_args=False).sample()
    ),
    "embedding with max_norm, which scales": lambda: perturbed_linear(embed_with_max_norm),
}


@pytest.mark.parametrize("message", ROW_COUPLING_MODELS)
def test_operations_that_couple_examples_are_refused(generator, message):
    with pytest.raises(UnsupportedModel, match=message):
        clipped_gradient_sum(ROW_COUPLING_MODELS[message](), functional.cross_entropy, *batch(generator), 1.0)


def test_oversized_micro_batch_is_refused_in_advance():
    model = nn.Linear(1, 2**22)
    many = 2**21
    with pytest.raises(UnsupportedModel, match=rf"micro_batch: the gradients of {many} examples take .* GB.*smaller"):
        clipped_gradient_sum(model, functional.cross_entropy, torch.ones(many, 1), torch.ones(many).long(), 1.0, many)


def test_out_of_memory_error_names_micro_batch(generator):
    too_many_copies = 2**50
    greedy = perturbed_linear(lambda x: x.repeat(too_many_copies, 1).sum())
    with pytest.raises(UnsupportedModel, match=r"micro_batch: .* do not fit into memory: set a smaller"):
        clipped_gradient_sum(greedy, functional.cross_entropy, *batch(generator), 1.0)


def test_bad_arguments_are_refused_by_their_names():
    model = nn.Linear(6, 3)
    x = torch.zeros(2, 6)
    y = torch.zeros(2).long()
    with pytest.raises(ValueError, match="clip_norm"):
        clipped_gradient_sum(model, functional.cross_entropy, x, y, math.nan)
    with pytest.raises(ValueError, match="micro_batch"):
        clipped_gradient_sum(model, functional.cross_entropy, x, y, 1.0, micro_batch=0)
    with pytest.raises(ValueError, match="targets: expected 2 like the inputs, got 1"):
        clipped_gradient_sum(model, functional.cross_entropy, x, y[:1], 1.0)
    with pytest.raises(UnsupportedModel, match="requires_grad"):
        clipped_gradient_sum(model.requires_grad_(requires_grad=False), functional.cross_entropy, x, y, 1.0)
