"""Models and losses that cannot be vectorised still train under example-level DP. `TASKS` has one for each cause.

Their rows are computed one at a time, on the *general path*. `study("example")` has one full-batch step per round.
"""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset, default_collate

from fedbucket.networks.pytorch.checks.round_time import RoundTimer
from fedbucket.networks.pytorch.metrics.all_scores import score_constant
from fedbucket.networks.pytorch.metrics.scoring import score
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.model_weights.weights import load_into
from fedbucket.networks.pytorch.per_example.supported_layers import start_training
from fedbucket.networks.pytorch.privacy.correct_count import count_correct
from fedbucket.networks.pytorch.privacy.private_examples import private_rows
from fedbucket.networks.pytorch.privacy.row_digest import digest_rows
from fedbucket.protocol.errors import TaskError
from tests.support.neural.tasks import assignment, final_metrics, make_task, separable, study, trainer
from tests.support.settings import client_settings

X, Y = separable()  # 96 rows of 4 inputs, and their binary labels
TABLE = TensorDataset(X, Y)
MORE_THAN_ONE_BATCH = 1025  # an evaluation batch has at most 1024 rows


class Net(nn.Module):
    def __init__(self, forward, layer):
        super().__init__()
        self.function = forward
        self.layer = layer

    def forward(self, x):
        return self.function(self.layer, x)


@dataclass
class Graphs:
    nodes: torch.Tensor
    membership: torch.Tensor
    name: str = "molecule"


def join_graphs(examples):
    """Collate graphs into one. Multiplying by the sparse matrix `membership` averages each graph's nodes."""
    bags = [nodes for nodes, _ in examples]
    node_counts = [len(bag) for bag in bags]
    averaging_rows = [torch.full((1, count), 1 / count) for count in node_counts]
    membership = torch.block_diag(*averaging_rows).to_sparse()
    return Graphs(torch.cat(bags), membership), torch.stack([label for _, label in examples])


def run_packed(gru, x):
    packed = nn.utils.rnn.pack_padded_sequence(x[:, None], [1] * len(x), batch_first=True)
    _, hidden = gru(packed)
    return 3 * hidden[0]  # widen the GRU's range of (-1, 1), to serve as logits


def branch_on_input(layer, x):
    if x.max() < 9:
        return layer(x)
    return layer(x / 2)


def run_reentrant_checkpoint(layer, x):
    tracked_input = x.detach().requires_grad_()  # otherwise, this kind of checkpoint gives the layer no gradient
    return checkpoint(layer, tracked_input, use_reentrant=True)


def dice(output, target):
    one_hot = torch.zeros(output.shape).scatter_(1, target[:, None], 1)
    overlaps = (output.softmax(1) * one_hot).sum(1)
    return 2 - 2 * overlaps.mean()


def list_targets(examples):
    """Collate targets as object detectors do: one dict per example, with tensors of different lengths."""
    inputs = torch.stack([x for x, _ in examples])
    targets = [{"classes": y.repeat(3 if y else 1), "id": "a"} for _, y in examples]
    return inputs, targets


def first_classes(targets):
    return torch.stack([target["classes"][0] for target in targets])


def first_class_metrics(output, targets):
    is_correct = output.argmax(1) == first_classes(targets)
    return {"accuracy": is_correct.float().mean()}


def task_with(forward=nn.Module.__call__, layer=lambda: nn.Linear(4, 2), rows=TABLE, **functions):
    return make_task(model=lambda: Net(forward, layer()), data=lambda *_: rows, **functions)


def make_bag(row, index):
    """Return 17 to 25 copies of the row.

    Examples of an unusual length take the general path, but a length of 16 or less never counts as unusual.
    """
    size = 17 + index % 9
    return row.expand(size, len(row))


BAGS = [(make_bag(x, index), y) for index, (x, y) in enumerate(TABLE)]
WORDS = TensorDataset(Y[:, None], Y)  # each text is one token, which equals its label
TASKS = {
    "packed GRU": task_with(run_packed, lambda: nn.GRU(4, 2, batch_first=True)),
    "branch": task_with(branch_on_input),
    "Dice": task_with(loss=dice),
    "checkpointing": task_with(lambda layer, x: checkpoint(layer, x, use_reentrant=False)),
    "reentrant": task_with(run_reentrant_checkpoint),
    "sparse gradients": task_with(layer=lambda: nn.EmbeddingBag(5, 2, sparse=True), rows=WORDS),
    "varying shapes": task_with(lambda layer, x: layer(x).mean(1), rows=BAGS),
    "graphs": task_with(lambda layer, x: x.membership @ layer(x.nodes), rows=BAGS, collate=join_graphs),
    "lists of targets": task_with(
        collate=list_targets,
        loss=lambda output, targets: functional.cross_entropy(output, first_classes(targets)),
        metrics=first_class_metrics,
    ),
}


def assert_equals_plain_loop(task):
    settings = study("example")
    model = initial_model(task, settings)
    module = task.model(0)
    load_into(module, model)
    weights = [tensor for tensor in module.parameters() if tensor.requires_grad]
    collate = getattr(task.module, "collate", default_collate)
    expected = 0
    for example in task.data("", "train"):
        inputs, targets = collate([example])
        module.zero_grad()
        task.loss(module(inputs), targets).backward()
        flat_gradients = [tensor.grad.to_dense().flatten() for tensor in weights]
        gradient = torch.cat(flat_gradients).double()
        expected += gradient / gradient.norm().clamp(min=1)  # clipped to norm 1
    step = trainer(task, settings)(assignment(settings, model)).difference
    flat_step = np.concatenate([tensor.ravel() for tensor in step.values()])
    # With a learning rate of 1, the step is minus the clipped sum divided by the 96 declared examples.
    np.testing.assert_allclose(-96 * flat_step, expected, atol=1e-4)


@pytest.mark.lengthy
@pytest.mark.parametrize("name", TASKS)
def test_the_clipped_sum_is_that_of_a_plain_loop(name):
    assert_equals_plain_loop(TASKS[name])


@pytest.mark.sampled(cases=3)
@pytest.mark.lengthy
@pytest.mark.parametrize("privacy", ["none", "dp-sgd"])
@pytest.mark.parametrize("name", TASKS)
def test_the_model_learns(name, privacy):
    settings = study(privacy, rounds=1, local_epochs=5, optimizer="adam", learning_rate=0.3)
    assert final_metrics(TASKS[name], settings)["accuracy"] > 0.8


@pytest.mark.parametrize("rows", [1, 96, MORE_THAN_ONE_BATCH])
def test_lists_of_targets_are_scored_like_a_tensor(rows):
    task = TASKS["lists of targets"]
    dataset = TensorDataset(*separable(rows))
    actual = score(task, task.model(0), dataset)
    expected = score(task_with(), task.model(0), dataset)
    assert actual.rows == rows
    # `partial` has the jackknife's metrics, each of which leaves out one group of rows.
    assert [actual.metrics, *actual.partial] == [
        pytest.approx(metrics) for metrics in (expected.metrics, *expected.partial)
    ]
    assert score_constant(task, task.model(0), dataset, dataset).rows == rows


def test_model_loss_is_row_weighted_and_has_no_interval():
    inputs, labels = separable(MORE_THAN_ONE_BATCH)

    def forward(_, x):
        return {"loss": x.square().mean()}

    task = task_with(forward, metrics=lambda output, _: output)
    scores = score(task, task.model(0), TensorDataset(inputs, labels))
    assert scores.metrics["loss"] == pytest.approx(inputs.square().mean().item())
    assert not any(scores.partial)  # the jackknife's results, from which an interval would be computed


@pytest.mark.parametrize("name", ["packed GRU", "graphs"])
def test_a_noised_accuracy_counts_on_the_general_path(name):
    task = TASKS[name]
    module = task.model(0)
    rows = task.data("", "test")
    expected = 96 * score(task, module, rows).metrics["accuracy"]
    assert count_correct(task, module, rows, "cpu", slots=np.arange(96)) == pytest.approx(expected)


def test_checkpoint_digest_covers_graph_tensors():
    nodes, label = BAGS[0]
    task = TASKS["graphs"]
    first, same, other = (
        digest_rows(*private_rows(task, [(nodes + shift, label)], "cpu", None)) for shift in (0, 0, 1)
    )
    assert first == same
    assert same != other


@pytest.mark.parametrize("privacy", ["example", "dp-sgd"])
def test_the_time_estimate_counts_one_pass_per_row(privacy):
    calls = []
    settings = study(privacy)

    def forward(layer, x):
        calls.append(x.sum().item())  # item() cannot be vectorised, so each row gets its own pass
        return layer(x)

    task = task_with(forward)
    # On this clock, each forward pass takes one second.
    timer = RoundTimer(task, settings, client_settings("alder", settings), lambda: len(calls))
    assert timer.estimate(lambda: TABLE).seconds == pytest.approx(96, rel=0.1)


def test_failing_rows_are_reported_and_fail_no_round(caplog):
    def forward(layer, x):
        if layer.training and x[0, 0] == X[0, 0]:
            raise ValueError("an empty scan")
        return layer(x)

    task = task_with(forward)
    settings = study("example")
    training = trainer(task, settings)
    # Only row 0 fails. The preflight tries a sample of 32 rows, which includes that row.
    assert "1 of 32 rows that were tried count as 0, as training raised ValueError" in str(
        training.run_preflight(settings)
    )
    assert training(assignment(settings, initial_model(task, settings))).difference["layer.weight"].any()
    assert "1 of 96 examples count as 0. The last error was ValueError('an empty scan')" in caplog.text


@pytest.mark.parametrize("row", [X[0].double(), X[0, :3]], ids=["dtype", "shape"])
def test_deployed_site_refuses_a_task_that_always_fails(row):
    task = task_with(rows=[(row, Y[0])] * 96)
    settings = study("example")
    with pytest.raises(TaskError, match="training raised RuntimeError"):
        trainer(task, settings, deployed=True)(assignment(settings, initial_model(task, settings), is_first=True))


def test_a_task_that_rejects_all_synthetic_values_still_trains():
    """Before training, fedbucket tries a model on made-up values. This model accepts only the real rows."""

    def forward(layer, x):
        if not (x[:, 0] == 7).all():
            raise ValueError("expected the start token")
        return layer(x)

    task = task_with(forward, rows=[(torch.full((4,), 7.0), Y[0])] * 96)
    settings = study("example", rounds=1)
    assert final_metrics(task, settings)["accuracy"] == 1


class WithExtraState(nn.Linear):
    def get_extra_state(self):
        return {"version": 1}


@pytest.mark.parametrize(
    ("layer", "expected"),
    [
        (lambda: nn.Linear(4, 2, dtype=torch.complex64), r"layer.weight of model\(\) has the dtype complex64"),
        (lambda: nn.Linear(4, 2).to(torch.float8_e4m3fn), "has the dtype float8"),
        (lambda: nn.Linear(4, 2, device="meta"), "meta device"),
        (lambda: nn.ParameterList([torch.eye(2).to_sparse()]), "is sparse"),
        (lambda: WithExtraState(4, 2), "a dict as layer._extra_state"),
    ],
)
def test_a_weight_that_cannot_be_exchanged_is_refused_by_name(layer, expected):
    with pytest.raises(TaskError, match=expected):
        initial_model(task_with(layer=layer), study("none"))


@pytest.fixture
def keras_task(monkeypatch, tmp_path):
    """Return a factory for Keras tasks. Its argument builds the middle layer, given the module `keras.layers`."""
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    import keras

    def make(middle):
        def model():
            layers = [keras.layers.Dense(8), middle(keras.layers), keras.layers.Dense(2)]
            return keras.Sequential([keras.Input((4,)), *layers])

        return make_task(model=model, data=lambda *_: TABLE)

    return make


@pytest.mark.lengthy
def test_keras_gives_the_sum_of_a_plain_loop(keras_task):
    assert_equals_plain_loop(keras_task(lambda layers: layers.ReLU()))


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("privacy", ["none", "example"])
def test_keras_learns_with_its_default_names(keras_task, privacy):
    """Keras numbers its layers across models (dense, dense_1, …), but every build must give the same names."""
    task = keras_task(lambda layers: layers.Dropout(0.1))
    settings = study(privacy, rounds=6)
    assert initial_model(task, settings) == initial_model(task, settings)
    assert final_metrics(task, settings)["accuracy"] > 0.8


@pytest.mark.lengthy
def test_keras_dropout_follows_torch_seed_and_mode(keras_task):
    module = keras_task(lambda layers: layers.Dropout(0.5)).model(0)
    start_training(module, private=True)

    def output(seed):
        torch.manual_seed(seed)
        return module(X).tolist()

    assert output(1) == output(1)
    assert output(1) != output(2)
    module.eval()
    assert output(1) == output(2)


@pytest.mark.lengthy
def test_preflight_notes_keras_batch_norm_statistics(keras_task):
    task = keras_task(lambda layers: layers.BatchNormalization())
    settings = study("example")
    assert "keeps its initial statistics" in str(trainer(task, settings).run_preflight(settings))
