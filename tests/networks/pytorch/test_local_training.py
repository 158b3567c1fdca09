"""One round of local training with a real task: the update, the examples that it uses, and its errors.

`task(folder, code)` writes task.py with that extra code, and loads it. An update holds either the trained `weights` or,
under DP, their `difference` from the global model. `LocalTraining` takes a source of normal and a source of uniform
random numbers. `forbid_noise` is a source that fails the test if it is used.
"""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.torch
import torch

from fedbucket.aggregator.rounds import start
from fedbucket.client import rounds as client_rounds
from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.data import data_source
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.update import Learned
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.protocol.errors import TaskError, UnsupportedModel
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout
from tests.support.federations.federation import Federation
from tests.support.neural.local_training import forbid_noise, make_assignment, make_local_training
from tests.support.neural.task_file import task, write_data, write_task
from tests.support.settings import PRIVATE, client_settings, federation_settings

EXAMPLES = 50  # the declared examples of the site birch


def train_round(
    folder: Path, settings: FederationSettings, client: str = "birch", round_: int = 0, model: bytes | None = None
) -> Learned:
    agreement = client_settings(client, settings).agreement[0]
    first = initial_model(task(folder), settings) if model is None else model
    return make_local_training(folder, settings, client)(
        Assignment(agreement, settings, round_, first, None, NO_CHECKPOINTS)
    )


def minibatch_settings(**train: Any) -> FederationSettings:
    return federation_settings(train={"learning_rate": 0.1, "batch_size": 4} | train)


def updates_equal(first: Learned, second: Learned) -> bool:
    first_arrays = {**first.difference, **first.weights}
    second_arrays = {**second.difference, **second.weights}
    return all(np.array_equal(first_arrays[name], second_arrays[name]) for name in first_arrays)


def test_seed_determines_the_first_model(tmp_path: Path):
    loaded = task(tmp_path)
    first = initial_model(loaded, federation_settings())
    torch.manual_seed(3)
    assert initial_model(loaded, federation_settings()) == first
    assert layout.layout_of(first).metadata == {"federation": "orchard", "round": "0"}
    other = federation_settings(train={"seed": 1})
    other_weight = safetensors.torch.load(initial_model(loaded, other))["weight"]
    assert other_weight.ne(safetensors.torch.load(first)["weight"]).all()


def test_round_takes_a_step_on_the_declared_examples(tmp_path: Path):
    write_task(tmp_path)
    write_data(tmp_path / "own.npz", examples=EXAMPLES + 20)
    settings = federation_settings()
    module = task(tmp_path).model(0)
    module.load_state_dict(safetensors.torch.load(initial_model(task(tmp_path), settings)))
    with np.load(tmp_path / "own.npz") as arrays:
        inputs = torch.from_numpy(arrays["train_inputs"][:EXAMPLES])
        targets = torch.from_numpy(arrays["train_targets"][:EXAMPLES])
    torch.nn.functional.cross_entropy(module(inputs), targets).backward()
    weights = train_round(tmp_path, settings).weights
    assert weights.keys() == {"weight", "bias"}
    for name, parameter in module.named_parameters():
        after_step = parameter - settings.train.learning_rate * parameter.grad
        assert weights[name] == pytest.approx(after_step.detach().numpy(), abs=1e-6)


def test_frozen_digest_is_independent_of_the_rows(tmp_path: Path):
    write_task(
        tmp_path,
        """
        def model():
            frozen = torch.nn.Embedding(9, 2, max_norm=0.1).requires_grad_(False)  # lookups rescale its rows
            return torch.nn.Sequential(frozen, torch.nn.Flatten(), torch.nn.Linear(4, 3))

        def data(source, split):
            return TensorDataset(torch.full((50, 2), int(source)), torch.zeros(50).long()) if split == "train" else None
        """,
    )
    settings = minibatch_settings()
    digests = set()
    for token in ("1", "2"):  # data() fills all rows with this token
        client = client_settings("birch", settings).model_copy(update={"data": token})
        digests.add(LocalTraining(client, tmp_path, forbid_noise, forbid_noise).run_preflight(settings).frozen)
    assert len(digests) == 1


def test_examples_beyond_those_declared_change_nothing(tmp_path: Path):
    write_data(tmp_path / "own.npz", examples=EXAMPLES)
    declared = train_round(tmp_path, minibatch_settings())
    with np.load(tmp_path / "own.npz") as arrays:
        more = {name: np.concatenate([array, array[:7]]) for name, array in arrays.items()}
    np.savez(tmp_path / "own.npz", **more)
    assert updates_equal(train_round(tmp_path, minibatch_settings()), declared)


def test_client_trains_on_fewer_examples_than_declared(tmp_path: Path):
    write_data(tmp_path / "own.npz", examples=9)
    first = layout.load(initial_model(task(tmp_path), minibatch_settings()))
    trained = train_round(tmp_path, minibatch_settings()).weights
    change = trained["weight"] - first["weight"]
    assert np.abs(change).min() > 0


def test_training_is_deterministic_in_its_inputs(tmp_path: Path):
    write_data(tmp_path / "own.npz", examples=20)
    first = train_round(tmp_path, minibatch_settings())
    torch.rand(3)  # advance the global generator, which must not matter
    assert updates_equal(train_round(tmp_path, minibatch_settings()), first)
    assert not updates_equal(train_round(tmp_path, minibatch_settings(), round_=1), first)
    assert not updates_equal(train_round(tmp_path, minibatch_settings(), client="alder"), first)
    assert not updates_equal(train_round(tmp_path, minibatch_settings(local_epochs=2)), first)
    other = initial_model(task(tmp_path), federation_settings(train={"seed": 1}))
    assert not updates_equal(train_round(tmp_path, minibatch_settings(), model=other), first)


def test_metrics_score_the_global_model_on_validation_rows(tmp_path: Path):
    write_task(tmp_path)
    write_data(tmp_path / "own.npz", examples=20, validation=15)
    settings = federation_settings(metrics={"share": "open"})
    module = task(tmp_path).model(0)
    module.load_state_dict(safetensors.torch.load(initial_model(task(tmp_path), settings)))
    with np.load(tmp_path / "own.npz") as arrays:
        output = module(torch.from_numpy(arrays["validation_inputs"])).detach().numpy()
        accuracy = np.mean(output.argmax(axis=1) == arrays["validation_targets"])
    assert train_round(tmp_path, settings).metrics == {"accuracy": pytest.approx(accuracy)}


def test_validation_rows_are_not_read_without_sharing(tmp_path: Path):
    write_data(tmp_path / "own.npz")
    train_split_only = """
        original_data = data

        def data(source, split):
            assert split == "train"
            return original_data(source, split)
        """
    first = initial_model(task(tmp_path, train_split_only), federation_settings())
    update = make_local_training(tmp_path, federation_settings())(make_assignment(federation_settings(), first))
    assert update.metrics == {}
    assert update.correct is None  # the count of correct predictions, for metrics with noise


def test_with_an_empty_validation_split_nothing_is_shared(tmp_path: Path):
    write_data(tmp_path / "own.npz")
    settings = federation_settings(metrics={"share": "open"})
    code = """
        original_data = data

        def data(source, split):
            return original_data(source, split) if split == "train" else []
        """
    first = initial_model(task(tmp_path, code), settings)
    assert make_local_training(tmp_path, settings)(make_assignment(settings, first)).metrics == {}


def test_without_a_validation_split_nothing_is_shared(tmp_path: Path):
    write_data(tmp_path / "own.npz", validation=0)
    assert train_round(tmp_path, federation_settings(metrics={"share": "open"})).metrics == {}


@pytest.mark.parametrize(
    ("metrics_code", "pattern"),
    [("{'m' * 101: 0.5}", "{'m{101}': 0.5}"), ("{f'at {k}': 0.5 for k in range(33)}", "33")],
    ids=["a long name", "too many"],
)
def test_oversized_metrics_are_refused(tmp_path: Path, metrics_code: str, pattern: str):
    write_data(tmp_path / "own.npz")
    settings = federation_settings(metrics={"share": "open"})
    first = initial_model(task(tmp_path, f"def metrics(output, target): return {metrics_code}"), settings)
    with pytest.raises(
        TaskError, match=rf"metrics\(\) gave {pattern}, expected .* at most 32, with names of at most 100"
    ):
        make_local_training(tmp_path, settings)(make_assignment(settings, first))


def test_undefined_metric_is_omitted_with_a_note(tmp_path: Path, caplog):
    write_data(tmp_path / "own.npz")
    settings = federation_settings(metrics={"share": "open"}, stop={"patience": 2, "metric": "auc"})
    first = initial_model(task(tmp_path, "def metrics(*_): return {'accuracy': 0.5, 'auc': float('nan')}"), settings)
    assert make_local_training(tmp_path, settings)(make_assignment(settings, first)).metrics == {"accuracy": 0.5}
    assert "undefined on its validation rows: auc" in caplog.text


@pytest.mark.parametrize("value", ["inf", "-1e+100"])
def test_extreme_metric_is_refused(tmp_path: Path, value: str):
    write_data(tmp_path / "own.npz")
    extreme_metrics = f"def metrics(output, target): return {{'accuracy': 0.5, 'auc': float('{value}')}}"
    settings = federation_settings(metrics={"share": "open"})
    first = initial_model(task(tmp_path, extreme_metrics), settings)
    with pytest.raises(TaskError, match=rf"task\.py: metrics\(\) gave {{'auc': {re.escape(value)}}}, expected numb"):
        make_local_training(tmp_path, settings)(make_assignment(settings, first))


def test_missing_stopping_metric_is_refused(tmp_path: Path):
    write_data(tmp_path / "own.npz")
    settings = federation_settings(metrics={"share": "open"}, stop={"patience": 2})
    first = initial_model(task(tmp_path, "def metrics(output, target): return {'mse': 0.5}"), settings)
    with pytest.raises(TaskError, match=r"metrics\(\) gave \['mse'\]; expected 'accuracy' among them"):
        make_local_training(tmp_path, settings)(make_assignment(settings, first))


def test_divergence_suggests_a_smaller_learning_rate(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    write_data(tmp_path / "own.npz")
    train_round(tmp_path, minibatch_settings())
    assert not caplog.messages
    settings = minibatch_settings(learning_rate=1e38, local_epochs=2, proximal_mu=10.0)
    assert not np.isfinite(train_round(tmp_path, settings).weights["weight"]).all()
    assert any("a smaller train.learning_rate" in message for message in caplog.messages)


def test_divergence_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    write_data(tmp_path / "own.npz")
    settings = minibatch_settings(learning_rate=1e38, local_epochs=2, proximal_mu=10.0)
    first = initial_model(task(tmp_path), settings)
    training = make_local_training(tmp_path, settings)
    for _ in range(2):
        training(make_assignment(settings, first))
    assert caplog.text.count("weights that are not finite") == 1


def test_row_count_mismatch_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture):
    write_data(tmp_path / "own.npz", examples=12)
    settings = federation_settings()
    client = client_settings("birch", settings).model_copy(update={"data": "own.npz"})
    training = LocalTraining(client, tmp_path, forbid_noise, forbid_noise, logs_data_warnings=True)
    for _ in range(2):
        training(make_assignment(settings, initial_model(task(tmp_path), settings)))
    (message,) = caplog.messages
    assert "birch: 50 examples are declared ([[client]], examples), but there are 12 to train on" in message


SCALED_BY_MAXIMUM = """
def data(source, split):
    with np.load(source) as arrays:
        inputs, targets = arrays["train_inputs"], arrays["train_targets"]
    return TensorDataset(torch.from_numpy(inputs / inputs.max()), torch.from_numpy(targets))
"""


SPLIT_BY_POSITION = """
def data(source, split):
    with np.load(source) as arrays:
        inputs, targets = arrays["train_inputs"], arrays["train_targets"]
    rows = (np.arange(len(inputs)) % 5 == 0) != (split == "train")
    return TensorDataset(torch.from_numpy(inputs[rows]), torch.from_numpy(targets[rows]))
"""


@pytest.mark.parametrize("round_", [0, 1], ids=["new study", "running study"])
@pytest.mark.parametrize("code", [SCALED_BY_MAXIMUM, SPLIT_BY_POSITION], ids=["scaled", "split"])
def test_dependent_rows_are_refused_on_every_attempt(tmp_path: Path, code: str, round_: int):
    write_data(tmp_path / "own.npz")
    settings = federation_settings(privacy=PRIVATE | {"unit": "example"})
    first = initial_model(task(tmp_path, code), settings)
    mechanism = mechanism_of(settings, "birch")
    client = client_settings("birch", settings).model_copy(update={"data": "own.npz"})
    training = LocalTraining(client, tmp_path, forbid_noise, np.random.default_rng(0).random, logs_data_warnings=True)
    for _ in range(2):
        with pytest.raises(UnsupportedModel, match=r"(?i)removing one row"):
            training(Assignment(client.agreement[0], settings, round_, first, mechanism, NO_CHECKPOINTS))


@pytest.mark.parametrize(("cache_bytes", "rows"), [(1000, 12), (100, 7)], ids=["small enough", "too large"])
def test_only_small_datasets_are_cached_between_rounds(tmp_path: Path, cache_bytes: int, rows: int):
    """Twelve examples take 192 bytes. If they fit into the cache, the later file of seven examples is not read."""
    settings = federation_settings()
    first = initial_model(task(tmp_path), settings)
    client = client_settings("birch", settings).model_copy(update={"data": "own.npz"})
    training = LocalTraining(
        client, tmp_path, forbid_noise, forbid_noise, cache_bytes=cache_bytes, logs_data_warnings=True
    )
    for examples in (12, 7):
        write_data(tmp_path / "own.npz", examples)
        training(make_assignment(settings, first))
    assert len(training._data.load_examples(task(tmp_path), training._data.find_source())) == rows  # type: ignore[arg-type]


FREEZING = """
def train(model, source, round_):
    with torch.no_grad():
        model.bias += 1
    model.requires_grad_(False)
"""


@pytest.mark.parametrize("privacy", [{}, PRIVATE], ids=["no privacy", "unit client"])
def test_weights_frozen_after_a_custom_train_are_sent(tmp_path: Path, privacy: dict[str, Any]):
    write_data(tmp_path / "own.npz")
    settings = federation_settings(privacy=privacy)
    first = initial_model(task(tmp_path, FREEZING), settings)
    mechanism = mechanism_of(settings, "birch")
    agreement = client_settings("birch", settings).agreement[0]
    update = make_local_training(tmp_path, settings)(
        Assignment(agreement, settings, 0, first, mechanism, NO_CHECKPOINTS)
    )
    if mechanism:
        change = update.difference["bias"]
    else:
        change = update.weights["bias"] - layout.load(first)["bias"]
    assert change == pytest.approx(np.ones(3))


def test_custom_train_is_refused_under_example_level_dp(tmp_path: Path):
    write_data(tmp_path / "own.npz")
    settings = federation_settings(privacy=PRIVATE | {"unit": "example"})
    first = initial_model(task(tmp_path, FREEZING), settings)
    mechanism = mechanism_of(settings, "birch")
    agreement = client_settings("birch", settings).agreement[0]
    with pytest.raises(UnsupportedModel, match="impossible with a custom train"):
        make_local_training(tmp_path, settings)(Assignment(agreement, settings, 0, first, mechanism, NO_CHECKPOINTS))


NAN_LOSS = """
def loss(output, target):
    return torch.nn.BCELoss()((output[:, 0] * torch.nan).sigmoid(), (target > 0).float())
"""


def test_overflow_gives_a_zero_update_under_client_level_dp(tmp_path: Path):
    settings = federation_settings(privacy=PRIVATE | {"unit": "client"})
    write_data(tmp_path / "own.npz", examples=EXAMPLES)
    assignment = make_assignment(settings, initial_model(task(tmp_path, NAN_LOSS), settings))
    with pytest.raises(TaskError, match="between 0 and 1"):  # this assignment has no DP mechanism, so it may raise
        make_local_training(tmp_path, settings)(assignment)
    mechanism = mechanism_of(settings, "birch")
    update = make_local_training(tmp_path, settings)(replace(assignment, mechanism=mechanism))
    released, _ = mechanism.release(update.difference, np.zeros)  # with zeros as the noise
    assert not any(array.any() for array in released.values())


TOO_SMALL_EMBEDDING = """
def model():
    return torch.nn.Embedding(40, 3)

def data(source, split):
    return torch.utils.data.TensorDataset(torch.arange(50), torch.arange(50) % 3) if split == "train" else None
"""
TOO_SMALL_SECOND_EMBEDDING = """
class Tables(torch.nn.ModuleList):
    def forward(self, x):
        return self[0](x[:, 0].long()) + self[1](x[:, 1].long())

def model():
    return Tables([torch.nn.Embedding(50, 3), torch.nn.Embedding(1, 3)])

def data(source, split):
    x = torch.stack([torch.arange(50.0), torch.zeros(50)], 1)
    x[20, 1] = 1  # the only index that is out of range
    return torch.utils.data.TensorDataset(x, torch.arange(50) % 3) if split == "train" else None
"""
BCE_ON_LOGITS = """
def loss(output, target):
    return torch.nn.BCELoss()(output[:, 0] - 100, (target > 0).float())
"""


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (TOO_SMALL_EMBEDDING, "index out of range"),
        (TOO_SMALL_SECOND_EMBEDDING, "does not take the inputs.*index out of range"),
        (BCE_ON_LOGITS, "use BCEWithLogitsLoss"),
    ],
)
def test_preflight_reports_errors_that_dp_would_hide(tmp_path: Path, code: str, message: str):
    write_task(tmp_path, code)
    write_data(tmp_path / "own.npz", examples=EXAMPLES)
    settings = federation_settings(privacy=PRIVATE)
    with pytest.raises(TaskError, match=message):
        make_local_training(tmp_path, settings).run_preflight(settings)


FROZEN = """
def model():
    module = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Linear(4, 3))
    module[0].requires_grad_(False)
    return module
"""


@pytest.mark.parametrize("unit", ["client", "example"])
def test_frozen_weights_get_no_noise(tmp_path: Path, unit: str):
    write_data(tmp_path / "own.npz")
    settings = federation_settings(privacy=PRIVATE | {"unit": unit})
    first = initial_model(task(tmp_path, FROZEN), settings)
    agreement = client_settings("birch", settings).agreement[0]
    client = client_settings("birch", settings).model_copy(update={"data": "own.npz"})
    training = LocalTraining(client, tmp_path, forbid_noise, np.random.default_rng(0).random)
    update = training(Assignment(agreement, settings, 0, first, mechanism_of(settings, "birch"), NO_CHECKPOINTS))
    assert update.difference.keys() == {"1.weight", "1.bias"}


@pytest.mark.parametrize(
    ("model", "train", "message"),
    [
        (
            "torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3, track_running_stats=False))",
            {"batch_norm": "stored"},
            "layer '1' has no stored statistics",
        ),
        ("torch.nn.Sequential(torch.nn.Linear(2, 3))", {"local_epochs": 2}, "set local_epochs = 1"),
    ],
)
def test_unsupported_model_cannot_start_a_federation(tmp_path: Path, model: str, train: dict[str, Any], message: str):
    loaded = task(tmp_path, f"def model(): return {model}")
    initial_model(loaded, federation_settings(train=train))  # accepted without DP
    with pytest.raises(UnsupportedModel, match=message):
        initial_model(loaded, federation_settings(train=train, privacy=PRIVATE | {"unit": "example"}))


@pytest.mark.parametrize(
    "data", ["return None", "return TensorDataset(torch.zeros(0, 2), torch.zeros(0))"], ids=["none", "empty"]
)
def test_empty_training_data_is_refused(tmp_path: Path, data: str):
    empty_data_code = f"def data(source, split):\n    {data}"
    first = initial_model(task(tmp_path, empty_data_code), federation_settings())
    with pytest.raises(TaskError, match=r"task\.py: data\('own\.npz', 'train'\) gave no examples"):
        make_local_training(tmp_path, federation_settings())(make_assignment(federation_settings(), first))


def test_changed_model_is_refused(tmp_path: Path):
    write_data(tmp_path / "own.npz")
    first = initial_model(task(tmp_path), federation_settings())
    write_task(tmp_path, "def model(): return torch.nn.Linear(2, 4)")
    with pytest.raises(TaskError, match=r"weight: expected \(3, 2\), model\(\) has \(4, 2\)\n.* start a new study"):
        make_local_training(tmp_path, federation_settings())(make_assignment(federation_settings(), first))


def test_data_may_be_a_text_that_is_too_long_for_a_path(tmp_path: Path):
    text = f"select {'x' * 300} from records"
    assert data_source(tmp_path, text, None) == text


def test_data_source_resolves_only_existing_paths(tmp_path: Path):
    (tmp_path / "folder").mkdir()
    assert data_source(tmp_path, "folder", None) == str((tmp_path / "folder").resolve())
    assert data_source(tmp_path, "postgresql://host/rows", tmp_path) == "postgresql://host/rows"


def test_a_whole_run_with_a_real_task_learns(tmp_path: Path):
    settings = federation_settings(
        rounds=5, train={"learning_rate": 3.0, "local_epochs": 10}, metrics={"share": "open"}, quorum=3
    )
    federation = Federation(settings)
    for seed, client in enumerate(settings.roster):
        (tmp_path / client).mkdir()
        write_task(tmp_path / client)
        write_data(tmp_path / client / "own.npz", examples=60, validation=40, seed=seed)
        federation.learners[client] = make_local_training(tmp_path / client, settings, client)
    start(federation.parent_bucket, settings, initial_model(task(tmp_path), settings))
    federation.run(duplicates=True)
    accuracies = [federation.summary(round_).metrics["accuracy"] for round_ in range(5)]
    assert accuracies[-1] > 0.85 > accuracies[0]
    federation.assert_sound()


def test_failed_task_uploads_nothing_and_can_be_retried(tmp_path: Path):
    write_data(tmp_path / "own.npz")
    settings = federation_settings()
    federation = Federation(settings)
    start(federation.parent_bucket, settings, initial_model(task(tmp_path), settings))
    write_task(tmp_path, "def loss(output, target): raise ValueError('broken')")
    federation.learners["birch"] = make_local_training(tmp_path, settings)
    with pytest.raises(TaskError, match="ValueError: broken"):
        client_rounds.train(federation.client("birch"), "orchard", 0)
    assert federation.uploads() == {}
    write_task(tmp_path)
    federation.learners["birch"] = make_local_training(tmp_path, settings)  # a redeployed function
    client_rounds.train(federation.client("birch"), "orchard", 0)
    assert federation.uploads().keys() == {"orchard/updates/birch/000000.safetensors"}
    federation.assert_sound()


EXAMPLE_LEVEL = federation_settings(
    privacy={"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 8.0, "delta": 1e-5, "clip_norm": 1.0},
    metrics={"share": "open"},
)


def train_private_round(folder: Path, *task_code: str, secret: float = 0.0, device: str = "cpu") -> Learned:
    """Return the update of one step with example-level DP. Every secret uniform draw has the value `secret`."""
    write_task(folder, *task_code)
    client = client_settings("birch", EXAMPLE_LEVEL).model_copy(update={"data": "own.npz", "device": device})
    training = LocalTraining(client, folder, forbid_noise, lambda count: np.full(count, secret))
    first = initial_model(task(folder, *task_code), EXAMPLE_LEVEL)
    mechanism = mechanism_of(EXAMPLE_LEVEL, "birch")
    return training(Assignment(client.agreement[0], EXAMPLE_LEVEL, 0, first, mechanism, NO_CHECKPOINTS))


DROPOUT = """
def model():
    return torch.nn.Sequential(torch.nn.Dropout(0.5), torch.nn.Linear(2, 3))
"""
AUGMENTED = """
class Jittered(torch.utils.data.Dataset):
    def __init__(self, inner):
        self.inner = inner
    def __len__(self):
        return len(self.inner)
    def __getitem__(self, index):
        inputs, target = self.inner[index]
        return inputs + torch.rand(2), target

original_data = data
def data(source, split):
    return Jittered(original_data(source, split))
"""


@pytest.mark.parametrize("task_code", [DROPOUT, AUGMENTED], ids=["dropout", "augmentation"])
def test_per_row_randomness_comes_from_a_secret(tmp_path: Path, task_code: str):
    """With a known seed, draws would depend on a row's position, and removing a row would change all later draws."""
    write_data(tmp_path / "own.npz", examples=20)
    first = train_private_round(tmp_path, task_code, secret=0.25)
    assert updates_equal(train_private_round(tmp_path, task_code, secret=0.25), first)
    assert not updates_equal(train_private_round(tmp_path, task_code, secret=0.75), first)


def test_validation_state_does_not_leak_into_training(tmp_path: Path):
    first_seen = """
    class FirstSeen(torch.nn.Linear):
        seen = None
        def forward(self, x):
            if self.seen is None:
                self.seen = x.detach().mean(dim=0)
            return super().forward(x - self.seen)

    def model():
        return FirstSeen(2, 3)
    """
    write_data(tmp_path / "own.npz", examples=20, validation=5)
    first = train_private_round(tmp_path, first_seen)
    with np.load(tmp_path / "own.npz") as arrays:
        np.savez(tmp_path / "own.npz", **dict(arrays) | {"validation_inputs": arrays["validation_inputs"] + 9})
    assert updates_equal(train_private_round(tmp_path, first_seen), first)
