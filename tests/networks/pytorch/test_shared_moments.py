"""A new classifier shares AdamW's second moments. Regressions, trained models and earlier studies keep plain AdamW."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.networks.pytorch.local_epochs.shared_moments import choose_shared
from fedbucket.networks.pytorch.optimizer import LocalOptimizer
from fedbucket.networks.pytorch.user_task.task import task_of
from tests.support.federations.connected import EXAMPLES, Federation

FEDAVG = {"epsilon": None, "local_epochs": 1}
INPUTS = torch.randn(6, 1, 8, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(6) % 3
ZEROS = torch.zeros(6, 3)  # its values suit classes and numbers alike

pytestmark = pytest.mark.filterwarnings("ignore:.*no differential privacy")


def build_cnn(outputs=3):
    return nn.Sequential(nn.Conv1d(1, 2, 3), nn.BatchNorm1d(2), nn.Flatten(), nn.Linear(12, 4), nn.Linear(4, outputs))


def build_dense(outputs=3):
    return nn.Sequential(nn.Flatten(), nn.Linear(8, 4), nn.ReLU(), nn.Linear(4, outputs))


class HeadFirst(nn.Module):
    """Registers its output layer first, squeezes its batch, and also returns its features."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(4, 3)
        self.body = nn.Linear(8, 4)

    def forward(self, inputs):
        features = self.body(inputs.squeeze())
        return {"scores": self.head(features).log_softmax(dim=1), "features": features}


def nll_of_scores(output, labels):
    return nn.functional.nll_loss(output["scores"], labels)


def pinball(quantiles, counts):
    errors = counts[:, None] - quantiles
    levels = torch.tensor([0.1, 0.5, 0.9])
    return torch.maximum(levels * errors, (levels - 1) * errors).mean()


def find_shared_weights(model, targets, loss):
    task = task_of({"model": lambda: model, "data": lambda _source, _split: None, "loss": loss}, version="1")
    shared = choose_shared(task, model, TensorDataset(INPUTS, targets), "cpu")
    names = [name for name, _ in model.named_parameters()]
    return {names[index]: axes for index, axes in shared.items() if names[index].endswith("weight")}


@pytest.mark.parametrize(
    ("model", "targets", "loss", "expected"),
    [
        (build_cnn(), LABELS, nn.CrossEntropyLoss(), {"4.weight": (0, 1)}),
        (build_cnn(1), ZEROS[:, :1], nn.BCEWithLogitsLoss(), {}),
        (build_dense(), LABELS, nn.CrossEntropyLoss(), {"3.weight": (0, 1)}),
        (nn.Sequential(nn.Flatten(), nn.Linear(8, 3)), LABELS, nn.CrossEntropyLoss(), {"1.weight": (0,)}),
        (build_dense(), torch.eye(3)[LABELS], nn.CrossEntropyLoss(), {"3.weight": (0, 1)}),
        (build_dense().append(nn.Sigmoid()), torch.eye(3)[LABELS], nn.BCELoss(), {"3.weight": (0, 1)}),
        (HeadFirst(), LABELS, nll_of_scores, {"head.weight": (0, 1)}),
        (nn.Sequential(nn.Conv1d(1, 1, 1)), (INPUTS > 0).float(), nn.BCEWithLogitsLoss(), {}),
        (build_dense(), LABELS, pinball, {}),
        (build_dense().append(nn.Sigmoid()), ZEROS, nn.MSELoss(), {}),
        (build_dense(1), ZEROS[:, :1], nn.BCEWithLogitsLoss(), {}),
        (build_cnn(), ZEROS, nn.MSELoss(), {}),
        (build_cnn(1), ZEROS[:, :1], nn.PoissonNLLLoss(), {}),
    ],
    ids=[
        *("cnn", "binary cnn", "dense", "linear", "one-hot", "several labels", "head first", "mask"),
        *("quantiles", "autoencoder", "dense risk", "regression", "counts"),
    ],
)
def test_only_classifiers_share(model, targets, loss, expected):
    assert find_shared_weights(model, targets, loss) == expected


def test_only_a_linear_output_layer_shares():
    loss = nn.BCEWithLogitsLoss()
    assert find_shared_weights(build_cnn(), ZEROS, loss) == {"4.weight": (0, 1)}
    assert find_shared_weights(build_cnn(1), ZEROS[:, :1], loss) == {}
    assert find_shared_weights(nn.Sequential(nn.Conv1d(1, 3, 8), nn.Flatten()), ZEROS, loss) == {}


def take_steps(gradients, **options):
    weight = torch.ones(2, 2, dtype=torch.float64, requires_grad=True)
    optimizer = LocalOptimizer([weight], "adamw", **options)
    for gradient in gradients:
        weight.grad = torch.tensor(gradient, dtype=torch.float64)
        optimizer.step()
    return weight.detach().numpy() - 1


def test_small_gradients_stay_small():
    step = take_steps([[[2.0, 0.0], [2e-4, 0.0]]], learning_rate=0.1, shared={0: (0, 1)})
    assert step[:, 0] == pytest.approx([-0.3, -3e-5], rel=1e-4)  # 1.5 · 0.1 · gradient / its root mean square of 1


def test_with_gradients_of_equal_size_the_steps_are_those_of_adamw():
    gradients = [[[size, -size], [size, size]] for size in (1.0, -0.2, 3.0)]
    options = {"weight_decay": 0.3, "damping": 0.5}
    shared = take_steps(gradients, learning_rate=0.1, shared={0: (0, 1)}, **options)
    assert shared == pytest.approx(take_steps(gradients, learning_rate=0.15, **options))


def measure_step_ratio(folder, model, change=None, **options):
    """Return the shortest over the longest step of the output layer, in a round of one step on the same examples."""
    file = fedbucket.new_from_model(folder / "loop", model, dict.fromkeys(EXAMPLES, 6), rounds=100, **FEDAVG, **options)
    if change:
        change(file)
    federation = Federation(folder)
    federation.answer_round(lambda _, round_: round_.train(copy.deepcopy(model), (INPUTS, LABELS)))
    steps = abs(federation.model(1)["3.weight"] - model[3].weight.detach().numpy())
    return steps.min() / steps.max()


def build_smooth_classifier(is_trained=False):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Flatten(), nn.Sequential(nn.Linear(8, 32), nn.Linear(32, 32)), nn.Tanh(), nn.Linear(32, 3))
    if is_trained:
        model[1][1].weight.data += 0.5 * torch.randn(32, 1) @ torch.randn(1, 32)
    return model


def test_a_new_study_shares(tmp_path):
    assert measure_step_ratio(tmp_path, build_smooth_classifier()) < 0.1


def test_a_chosen_rate_keeps_adamw(tmp_path):
    assert measure_step_ratio(tmp_path, build_smooth_classifier(), learning_rate=0.0025) > 0.9


def test_a_pretrained_model_keeps_adamw(tmp_path):
    assert measure_step_ratio(tmp_path, build_smooth_classifier(is_trained=True)) > 0.9


def replace_text(old, new):
    return lambda file: file.write_text(file.read_text().replace(old, new))


@pytest.mark.parametrize(
    "change",
    [
        replace_text("[train]", "[train]\nmoment_weights = false"),
        replace_text("[round]", "[round]\nmax_update_norm = 100.0"),
    ],
    ids=["turned off", "norm bound"],
)
def test_a_study_without_moment_weights_keeps_adamw(tmp_path, change):
    assert measure_step_ratio(tmp_path, build_smooth_classifier(), change, secure_aggregation=False) > 0.9
