"""Error messages for a new user's mistakes state the place, the expected and actual value, and the fix.

`run_cli` expects exit status 1 unless a test passes another `status`. Status 2 is a usage error, and status 4 means
that updates were not averaged.

The fixture `clinic` is the folder of a study with three hospitals and two rounds. `change` replaces text in a file. The
line "examples = 150" belongs to hospital-b.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner
from numpy.typing import NDArray

import fedbucket
from emulation import azure_emulator
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.weights import layout
from fedbucket.ui.cli import main
from tests.support.ui import clinic_folder
from tests.support.ui.clinic_folder import RunCli, change

ROOT = Path(__file__).parents[3]
FINISHED_TWO_ROUNDS = re.compile(r"Finished clinic[^:]*: \w+ sites, (2|two) rounds")


# Appended to a task, this sets all of the model's initial weights to zero.
ZEROS = """

random_model = model


def model():
    module = random_model()
    for parameter in module.parameters():
        torch.nn.init.zeros_(parameter)
    return module
"""


clinic = clinic_folder.clinic
run_cli = clinic_folder.run_cli


def append(path: Path, text: str) -> None:
    path.write_text(path.read_text() + text)


def use_plain_sgd(clinic: Path, learning_rate: float = 0.5) -> None:
    """Replace the template's training with one full-batch step per round."""
    path = clinic / "federation.toml"
    text = path.read_text()
    section = text[text.index("[train]") : text.index("[privacy]")]
    change(path, section, f"[train]\nlearning_rate = {learning_rate}\n\n")


def protect_examples(clinic: Path, epsilon: float = 8.0) -> None:
    """Turn on example-level differential privacy, with full-batch training and a budget for each client."""
    privacy = f'mechanism = "ornstein-uhlenbeck"\nunit = "example"\nepsilon = {epsilon}\ndelta = 1e-5\nclip_norm = 1.0'
    change(clinic / "federation.toml", 'mechanism = "none"', privacy)
    use_plain_sgd(clinic)
    budget = f'[budget]\nunit = "example"\nadjacency = "add-or-remove"\nepsilon = {epsilon}\ndelta = 1e-5\n'
    for client in (clinic / "clients").glob("*.toml"):
        change(client, 'mechanisms = ["none"]', f'mechanisms = ["ornstein-uhlenbeck"]\nmax_epsilon = {epsilon}')
        change(client, "[[agreement]]", f"{budget}\n[[agreement]]")


@pytest.mark.lengthy
def test_valid_run_reports_accuracy_without_warnings(clinic: Path, run_cli: RunCli) -> None:
    output = run_cli("run", "clinic/federation.toml", status=0)
    assert "three sites, two rounds; the rounds took" in output
    assert "On 400 common test rows, the federated model's accuracy was" in output
    # These words occur in the warnings about wrong row counts, void rounds and an untrained model.
    for word in ("declared", "averaged", "nothing"):
        assert word not in output
    privacy = "privacy: Differential privacy is off: updates and models can leak training data."
    assert run_cli("status", "clinic", status=0).strip() == f"clinic: finished after 2 rounds {privacy}"
    assert json.loads(Path("runs/clinic/summary.json").read_text())["exit_status"] == 0


# The task.


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (
            "rows[:, :FEATURES])",
            "rows[:, :FEATURES]).double()",
            "data() gives inputs, the first of each pair, in torch.float64, and model() has weights in "
            "torch.float32: return inputs.float()",
        ),
        (
            "rows[:, :FEATURES])",
            "rows[:, :FEATURES]).long()",
            "in torch.int64, and model() has weights in torch.float32",
        ),
        (
            "torch.nn.Linear(16, 2)",
            "torch.nn.Linear(16, 1)",
            "the model's output has 1 column, and targets of data() reach 1: expected 2",
        ),
        (
            "FEATURES]).long()",
            "FEATURES])",
            "targets, the second of each pair, in torch.float32: return targets.long()",
        ),
        ("torch.nn.Linear(FEATURES, 16)", "torch.nn.Linear(9, 16)", "model() does not take the inputs of data()"),
    ],
    ids=["float64 inputs", "integer inputs", "one output for two classes", "float targets", "another width"],
)
def test_data_and_model_mismatch_fails_the_preflight(
    clinic: Path, run_cli: RunCli, old: str, new: str, expected: str
) -> None:
    change(clinic / "task.py", old, new)
    output = run_cli("run", "clinic/federation.toml")
    assert f"hospital-a, hospital-b and hospital-c: {clinic}/task.py: " in output
    assert expected in output
    assert not Path("runs/clinic/buckets").exists()


@pytest.mark.parametrize("dtype", ["double", "long"])
def test_wrong_target_dtype_is_named(clinic: Path, run_cli: RunCli, dtype: str) -> None:
    change(clinic / "task.py", "FEATURES]).long()", f"FEATURES]).{dtype}()")
    loss = "torch.nn.functional.binary_cross_entropy(output[:, 0].sigmoid(), target)"
    append(clinic / "task.py", f"\n\ndef loss(output, target):\n    return {loss}\n")
    output = run_cli("run", "clinic/federation.toml")
    dtype_name = {"double": "torch.float64", "long": "torch.int64"}[dtype]
    assert (
        f"data() gives targets, the second of each pair, in {dtype_name}, and model() has weights in torch.float32"
        in output
    )
    assert re.search(r"hospital-[abc]: ", output)


def test_a_client_with_another_model_is_named(clinic: Path, run_cli: RunCli) -> None:
    other = (clinic / "task.py").read_text().replace("16", "32")
    (clinic / "other.py").write_text(other)
    change(clinic / "clients/hospital-b.toml", "../task.py", "../other.py")
    output = run_cli("run", "clinic/federation.toml")
    assert "hospital-b: its task's model() is not that of hospital-a: 0.bias: (32,), not (16,)" in output
    assert "hospital-c" not in output


def test_centring_on_the_local_mean_is_refused(clinic: Path, run_cli: RunCli) -> None:
    protect_examples(clinic)
    change(clinic / "task.py", "    # Split", "    rows[:, :8] -= rows[:, :8].mean(axis=0)\n    # Split")
    output = run_cli("run", "clinic/federation.toml")
    assert "removing one row from" in output
    assert "hospital-a.csv changes the values of other rows" in output
    assert "Use constants that all sites agree on" in output
    assert "nothing was charged" in output
    assert not [path for path in Path("runs/clinic/private").rglob("*") if path.is_file()]


@pytest.mark.lengthy
def test_split_by_position_is_refused(clinic: Path, run_cli: RunCli) -> None:
    protect_examples(clinic)
    change(
        clinic / "task.py",
        "np.array([crc32(row.tobytes()) % VALIDATION == 0 for row in rows])",
        "np.arange(len(rows)) % 5 == 0",
    )
    output = run_cli("run", "clinic/federation.toml", status=1)
    assert "moves others into or out of training" in output
    assert "hold rows out by their content" in output


@pytest.mark.lengthy
def test_row_independent_task_passes(clinic: Path, run_cli: RunCli) -> None:
    protect_examples(clinic)
    assert "removing one row" not in run_cli("run", "clinic/federation.toml", status=0)


def test_nondeterministic_split_is_refused(clinic: Path, run_cli: RunCli) -> None:
    """Otherwise held-out rows would be trained on, and the evaluation would be too optimistic."""
    change(
        clinic / "task.py",
        "crc32(row.tobytes()) % VALIDATION == 0",
        "np.random.default_rng().random() < .2",
    )
    output = run_cli("run", "clinic/federation.toml")
    assert "returns different examples at each call, so held-out examples leak into training" in output


@pytest.mark.lengthy
def test_shuffled_rows_are_accepted(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "task.py", "    # Split", "    np.random.default_rng().shuffle(rows)\n    # Split")
    assert FINISHED_TWO_ROUNDS.search(run_cli("run", "clinic/federation.toml", status=0))


# The untrained model has only zero weights and always predicts class 0, so its metric divides by zero.
METRIC_UNDEFINED_AT_FIRST = """
def metrics(output, target):
    predicts_class_1 = output.argmax(1).any()
    return {"precision": 1 / int(predicts_class_1)}

def model():
    net = torch.nn.Linear(FEATURES, 2)
    torch.nn.init.zeros_(net.weight)
    torch.nn.init.zeros_(net.bias)
    return net
"""
WRAPPED_MODEL = """
def train(model, source, round_):
    next(model.parameters()).data += 1
    return torch.nn.DataParallel(model)
"""
AUGMENTED_WITHOUT_VALIDATION = """
original_data = data

def data(source, split):
    if split not in ("train", "test"):
        raise KeyError(split)
    inputs, targets = original_data(source, split).tensors
    return TensorDataset(inputs + 0.1 * torch.randn(inputs.shape), targets)
"""


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "extra_code",
    [METRIC_UNDEFINED_AT_FIRST, WRAPPED_MODEL, AUGMENTED_WITHOUT_VALIDATION],
    ids=["a metric that fails on the untrained model", "a wrapped model", "augmented data without held-out rows"],
)
def test_unusual_but_valid_task_runs(clinic: Path, run_cli: RunCli, extra_code: str) -> None:
    append(clinic / "task.py", f"\n\n{extra_code}\n")
    assert FINISHED_TWO_ROUNDS.search(run_cli("run", "clinic/federation.toml", status=0))


@pytest.mark.parametrize(
    ("extra_code", "expected"),
    [
        (
            "def train(model, source, round_):\n    return torch.nn.Linear(2, 2)",
            "train() returned another model, which would be ignored",
        ),
        (
            "def model():\n    return torch.nn.LazyLinear(2)",
            "model() has a lazy layer, whose weights 'weight' have no size yet",
        ),
        # The module's name is computed, so that fedbucket cannot find net.py by reading the task's imports.
        ("__import__('n' + 'et')", "if net is part of the task, name the folder with task.py as the task"),
        (
            "def model():\n    return torch.nn.GRU(FEATURES, 2)",
            "model() gives a tuple, expected one tensor: return the part to train on",
        ),
    ],
    ids=["another model", "lazy", "two files", "several outputs"],
)
def test_porting_mistake_names_the_fix(clinic: Path, run_cli: RunCli, extra_code: str, expected: str) -> None:
    (clinic / "net.py").write_text("")
    append(clinic / "task.py", f"\n\n{extra_code}\n")
    assert expected in run_cli("run", "clinic/federation.toml")


def test_embedding_error_does_not_suggest_float(clinic: Path, run_cli: RunCli) -> None:
    """Integers are the right type here. The mistake is that indices from 99 up exceed the embedding's five rows."""
    change(clinic / "task.py", "rows[:, :FEATURES])", "rows[:, :FEATURES]).long().abs() + 99")
    change(clinic / "task.py", "torch.nn.Linear(FEATURES, 16)", "torch.nn.EmbeddingBag(5, 16)")
    output = run_cli("run", "clinic/federation.toml")
    assert "model() does not take the inputs of data()" in output
    assert "float()" not in output


@pytest.mark.lengthy
def test_batch_norm_survives_a_last_batch_of_one(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "task.py", "torch.nn.ReLU()", "torch.nn.BatchNorm1d(16), torch.nn.ReLU()")
    task = load_task(clinic / "task.py")
    rows = len(task.data(str(clinic / "data/hospital-a.csv"), "train"))
    change(clinic / "federation.toml", "batch_size = 32", f"batch_size = {rows - 1}")
    assert FINISHED_TWO_ROUNDS.search(run_cli("run", "clinic/federation.toml", status=0))


# The data.


def test_bad_test_set_fails_before_any_charge(clinic: Path, run_cli: RunCli) -> None:
    protect_examples(clinic)
    change(clinic / "local.toml", "data/test.csv", "data/tset.csv")
    output = run_cli("run", "clinic/federation.toml")
    assert (
        f"{clinic}/local.toml, test: {clinic}/task.py: data('data/tset.csv', 'test') raised FileNotFoundError" in output
    )
    assert not [path for path in Path("runs/clinic/private").rglob("*.json") if path.is_file()]


def test_error_gives_the_full_path_of_missing_data(clinic: Path, run_cli: RunCli) -> None:
    (clinic / "data/hospital-b.csv").unlink()
    output = run_cli("run", "clinic/federation.toml")
    assert f"hospital-b: there is nothing at {clinic}/data/hospital-b.csv" in output


@pytest.mark.parametrize("data", ["postgresql://db/patients", "SELECT * FROM " + "patients, " * 40])
def test_non_path_data_shows_the_task_error(clinic: Path, run_cli: RunCli, data: str) -> None:
    change(clinic / "clients/hospital-b.toml", 'data = "../data/hospital-b.csv"', f'data = "{data}"')
    output = run_cli("run", "clinic/federation.toml")
    assert "there is nothing at" not in output
    assert f"hospital-b: {clinic}/task.py: data('{data}', 'train') raised" in output


@pytest.mark.parametrize("lines", [0, 1])
def test_a_table_without_rows_is_named(clinic: Path, run_cli: RunCli, lines: int) -> None:
    table = clinic / "data/hospital-b.csv"
    table.write_text("".join(table.read_text().splitlines(keepends=True)[:lines]))
    assert f"hospital-b: no rows in {table}" in run_cli("run", "clinic/federation.toml")


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("declared", [15000, 15])
def test_row_count_mismatch_warns_before_training(clinic: Path, run_cli: RunCli, declared: int) -> None:
    change(clinic / "federation.toml", "examples = 150", f"examples = {declared}")
    output = run_cli("run", "clinic/federation.toml", status=0)
    warning = re.search(rf"hospital-b: {declared} examples are declared .*there are (?P<rows>\d+) to train on", output)
    assert 100 < int(warning["rows"]) < 150
    assert output.index("are declared") < output.index("round 1/")
    page = Path("runs/clinic/report.html").read_text()
    assert "Declared examples" in page
    assert f"hospital-b {declared}" in page


def test_undeclared_rows_are_refused_under_dp(clinic: Path, run_cli: RunCli) -> None:
    protect_examples(clinic)
    change(clinic / "federation.toml", "examples = 150", "examples = 119")
    output = run_cli("run", "clinic/federation.toml")
    assert re.search(r"hospital-b: .*: 119 examples are declared .* there are 1\d\d to train on", output)
    assert "exceed the agreed ε = 8 (unit: one example, add-or-remove; δ = 1e-05)" in output
    assert not [path for path in Path("runs/clinic/private").rglob("*.json") if path.is_file()]


@pytest.mark.lengthy
def test_nan_input_names_the_client_and_column(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "task.py", "np.loadtxt(Path(source)", "np.genfromtxt(Path(source)")
    change(clinic / "task.py", "skiprows=1, dtype=np.float32, ndmin=2", "skip_header=1, dtype=np.float32")
    header, first, *rows = (clinic / "data/hospital-b.csv").read_text().splitlines()
    cells = [row.split(",") for row in rows]
    for row in cells[:10]:  # ten rows, so that at least one is a training row
        row[3] = ""
    (clinic / "data/hospital-b.csv").write_text("\n".join([header, first, *map(",".join, cells)]))
    output = run_cli("run", "clinic/federation.toml", status=4)
    assert re.search(r"hospital-b: the inputs hold NaN or infinity in \d+ of 1\d\d examples: .* column 3", output)
    first_line = "1 of 3 sites took no part in the model. hospital-b: rejected: non-finite"
    assert output.index(first_line) < output.index("Report runs/clinic")
    assert first_line in run_cli("status", "clinic", status=4)
    assert first_line in Path("runs/clinic/report.html").read_text().partition("<h2")[0]


# Settings.


def test_run_fails_if_every_update_diverges(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "federation.toml", "[train]", "[train]\nlearning_rate = 1e30")
    change(clinic / "local.toml", "baselines = false\n", "")
    output = run_cli("run", "clinic/federation.toml", status=4)
    assert "No round was averaged, so nothing was learned. hospital-a" in output
    assert "use a smaller learning_rate" in output
    assert "round 1/2 is void: no update was averaged" in output
    assert "accuracy" not in output
    _, _, after_warning = output.partition("No round was averaged")
    assert "%" not in after_warning
    summary = json.loads(Path("runs/clinic/summary.json").read_text())
    assert next(iter(summary)) == "warning"
    assert summary["exit_status"] == 4
    assert summary["federated_accuracy"] is None
    assert summary["alone_accuracy"] is None
    page = Path("runs/clinic/report.html").read_text()
    introduction, _, _ = page.partition("<h2")
    assert "No round was averaged" in introduction
    assert "No round averaged an update, so there is no result" in page
    assert "no common test set" not in page
    assert "Accuracy on the common test set" not in page
    assert "No round was averaged" in run_cli("status", "clinic", status=4)


def test_missing_privacy_section_shows_both_options(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "federation.toml", '[privacy]\nmechanism = "none"', "")
    output = run_cli("run", "clinic/federation.toml")
    assert "privacy: is missing" in output
    assert 'to turn differential privacy off: [privacy] mechanism = "none"' in output
    assert '[privacy] mechanism = "ornstein-uhlenbeck" unit = "example"' in output


@pytest.mark.lengthy
def test_excessive_noise_suggests_a_usable_epsilon(clinic: Path, run_cli: RunCli) -> None:
    protect_examples(clinic, epsilon=0.001)
    output = run_cli("run", "clinic/federation.toml", status=0)
    assert re.search(
        r"be learned.* from about ε = 0\.\d+ \(unit: one example, add-or-remove; δ = 1e-05\)",
        output,
    )


def test_typo_gets_a_line_number_and_suggestion(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "federation.toml", "[train]", "[train]\nlearning_rte = 0.1")
    change(clinic / "federation.toml", "examples = 150", "exmples = 150")
    change(clinic / "federation.toml", "rounds = 2\n", "rounds = 2\nlocal_epochs = 3\n")
    output = run_cli("run", "clinic/federation.toml")
    settings_lines = (clinic / "federation.toml").read_text().splitlines()
    first_words = [line.partition(" ")[0] for line in settings_lines]
    for path, meant in (("train.learning_rte", "learning_rate"), ("client[1].exmples", "examples")):
        _section, typo = path.split(".")
        line = first_words.index(typo) + 1
        assert re.search(rf'{re.escape(path)}: no such field, got .*; did you mean "{meant}"\? \(line {line}\)', output)
    assert 'local_epochs: no such field, got 3; did you mean "local_epochs" in [train]? (line 5)' in output


def test_raising_rounds_needs_no_client_edit(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "federation.toml", "rounds = 2", "rounds = 21")
    # A huge tolerance stops the run after its first round, which keeps the test short.
    change(clinic / "federation.toml", "[train]", "[stop]\ntolerance = 1000.0\n\n[train]")
    output = run_cli("run", "clinic/federation.toml", status=0)
    assert "stopped after 1 round" in output
    assert "live page: fedbucket watch runs/clinic --web" in output


def test_the_live_page_is_named_once_it_can_be_watched(clinic: Path, run_cli: RunCli, monkeypatch) -> None:
    def interrupt(_progress, text):
        if text.startswith("live page"):
            raise KeyboardInterrupt

    monkeypatch.setattr("fedbucket.local.progress.Progress.note", interrupt)
    run_cli("run", "clinic/federation.toml", status=130)
    assert "round 1/2" in run_cli("status", "runs/clinic", status=0)


def test_missing_device_is_reported_at_startup(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "clients/hospital-b.toml", 'id = "hospital-b"', 'id = "hospital-b"\ndevice = "cuda:9"')
    output = run_cli("run", "clinic/federation.toml")
    assert 'hospital-b: 1 mistake device: "cuda:9": torch' in output
    assert 'or use "cpu"' in output


def test_resume_names_the_changed_setting(clinic: Path, run_cli: RunCli) -> None:
    run_cli("run", "clinic/federation.toml", status=0)
    change(clinic / "federation.toml", "batch_size = 32", "batch_size = 25")
    output = run_cli("run", "clinic/federation.toml")
    assert "different settings: train.batch_size: 25 here, 32 there; choose another folder" in output


def test_misplaced_setting_names_its_section(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "federation.toml", 'mechanism = "none"', 'mechanism = "none"\nepsilon = 3.0')
    append(clinic / "federation.toml", "rounds = 3\n")
    output = run_cli("run", "clinic/federation.toml")
    assert '"epsilon" belongs to a different choice in [privacy]' in output
    assert 'client[2].rounds: no such field, got 3; "rounds" belongs at the top of the file' in output


def test_a_mistake_in_local_toml_has_its_line(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "local.toml", "baselines = false", "baselnes = false")
    output = run_cli("run", "clinic/federation.toml")
    assert 'baselnes: no such field, got false; did you mean "baselines"? (line 3)' in output


# Initial weights.


def write_weights(path: Path, metadata: dict[str, str] | None = None, **arrays: NDArray[Any]) -> Path:
    """Write a safetensors file. Underscores in a keyword become dots, so `e_weight` is the tensor "e.weight"."""
    tensors = {name.replace("_", "."): array for name, array in arrays.items()}
    path.write_bytes(layout.dump(tensors, metadata or {}))
    return path


TIED = """
import torch

class Tied(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.e, self.h = torch.nn.Embedding(4, 3), torch.nn.Linear(3, 4, bias=False)
        self.h.weight = self.e.weight

def model(): return Tied()
def data(source, split): return None
"""


def read_initial_model(bucket: str) -> dict[str, NDArray[Any]]:
    """Return global model 0 in a parent bucket."""
    return layout.load((Path(bucket) / "clinic/public/models/000000.safetensors").read_bytes())


def test_initial_weights_need_a_float_tensor(clinic: Path, run_cli: RunCli) -> None:
    command = ("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri())
    for arrays, expected in (({"ids": np.arange(3)}, "got ids (int64)"), ({}, "got no tensor at all")):
        output = run_cli(*command, "--init", write_weights(Path("given"), **arrays))
        assert f"given: expected floating-point weights to train, {expected}" in output
    assert not Path("bucket").exists()


def test_mismatched_weights_list_both_sets_of_names(clinic: Path, run_cli: RunCli) -> None:
    numbered = write_weights(Path("given"), **{"0": np.zeros((16, 8)), "1": np.zeros(16)})  # named as in Flower
    command = ("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", numbered)
    output = run_cli(*command, "--task", "clinic/task.py")
    assert "only in the file: ['0', '1']" in output
    assert "only in the model: ['0.bias', '0.weight', '2.bias', '2.weight']" in output
    assert not Path("bucket").exists()
    assert "given was not checked against a task" in run_cli(*command, status=0)


@pytest.mark.parametrize("name", ["e_weight", "h_weight"])
def test_a_tied_weight_gets_all_of_its_names(clinic: Path, run_cli: RunCli, name: str) -> None:
    (clinic / "tied.py").write_text(TIED)
    file = write_weights(Path("given"), **{name: np.arange(12, dtype=np.float32).reshape(4, 3)})
    parent = Path("bucket").resolve().as_uri()
    run_cli("start", "clinic/federation.toml", "--parent", parent, "--init", file, "--task", "clinic/tied.py", status=0)
    model = read_initial_model("bucket")
    assert model.keys() == {"e.weight", "h.weight"}
    assert np.array_equal(model["e.weight"], model["h.weight"])


def test_two_values_of_a_tied_weight_are_refused(clinic: Path, run_cli: RunCli) -> None:
    (clinic / "tied.py").write_text(TIED)
    file = write_weights(Path("given"), e_weight=np.ones((4, 3), np.float32), h_weight=np.zeros((4, 3), np.float32))
    command = ("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", file)
    assert "two values of one weight: " in run_cli(*command, "--task", "clinic/tied.py")
    assert not Path("bucket").exists()


@pytest.mark.parametrize("dtype", [np.float16, np.float64])
def test_initial_weights_take_the_model_dtype(clinic: Path, run_cli: RunCli, dtype: type) -> None:
    (clinic / "tied.py").write_text(TIED)
    file = write_weights(Path("given"), e_weight=np.ones((4, 3), dtype))
    parent = Path("bucket").resolve().as_uri()
    run_cli("start", "clinic/federation.toml", "--parent", parent, "--init", file, "--task", "clinic/tied.py", status=0)
    dtypes = {array.dtype for array in read_initial_model("bucket").values()}
    assert dtypes == {np.dtype(np.float32)}


def test_big_endian_weights_are_converted(clinic: Path, run_cli: RunCli) -> None:
    (clinic / "tied.py").write_text(TIED)
    np.savez("given.npz", **{"e.weight": np.full((4, 3), 2.5, ">f4")})
    command = ("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", "given.npz")
    run_cli(*command, "--task", "clinic/tied.py", status=0)
    assert (read_initial_model("bucket")["e.weight"] == 2.5).all()


def test_safetensors_file_is_not_mistaken_for_a_zip(clinic: Path, run_cli: RunCli) -> None:
    """A safetensors file starts with its header's length. The bytes of 19,280 are "PK", the zip signature."""
    header = b'{"w":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}}'.ljust(19280)
    file = Path("given.safetensors")
    length_prefix = len(header).to_bytes(8, "little")
    float32_zero = bytes(4)
    file.write_bytes(length_prefix + header + float32_zero)
    assert file.read_bytes().startswith(b"PK")
    run_cli("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", file, status=0)
    assert read_initial_model("bucket").keys() == {"w"}


def test_unsupported_weight_files_are_refused(clinic: Path, run_cli: RunCli) -> None:
    np.savez("text.npz", w=np.ones(3), classes=np.array(["a", "b"]))
    np.savez("nothing.npz")
    np.save("one.npy", np.ones(3))
    np.savez_compressed("damaged.npz", w=np.random.default_rng(0).random(999))
    archive = bytearray(Path("damaged.npz").read_bytes())
    archive[600:620] = b"\xff" * 20  # inside the compressed array
    Path("damaged.npz").write_bytes(archive)
    np.savez("long.npz", w=np.ones(3, np.longdouble))
    Path("old.pt").write_bytes(b"\x80\x02\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19.")  # the signature of PyTorch's old format
    command = ("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init")
    for file, expected in {
        "text.npz": "expected numbers of at most 64 bits, got something else in classes",
        "nothing.npz": "got no tensor at all",
        "damaged.npz": "a zip file that is not a NumPy archive",
        "long.npz": "expected numbers of at most 64 bits, got something else in w",
        "one.npy": "one array without a name: save named arrays with numpy.savez",
        "old.pt": "a PyTorch checkpoint, which can hold code",
    }.items():
        assert expected in run_cli(*command, file)
    assert not Path("bucket").exists()


def test_tied_weights_are_read_from_metadata(clinic: Path, run_cli: RunCli) -> None:
    # The metadata entry "h.weight": "e.weight" says that h.weight is a second name for e.weight.
    file = write_weights(Path("given"), {"h.weight": "e.weight", "format": "pt"}, e_weight=np.ones((4, 3), np.float32))
    run_cli("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", file, status=0)
    assert read_initial_model("bucket").keys() == {"e.weight", "h.weight"}


def test_federation_metadata_is_not_mistaken_for_a_tie(clinic: Path, run_cli: RunCli) -> None:
    """The federation has the same name as a tensor, so its entry looks like that of a tied weight."""
    file = write_weights(Path("given"), {"federation": "w", "round": "3"}, w=np.ones(3, np.float32))
    run_cli("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", file, status=0)
    assert read_initial_model("bucket").keys() == {"w"}


@pytest.mark.lengthy
def test_run_accepts_only_matching_initial_weights(clinic: Path, run_cli: RunCli) -> None:
    run_cli("run", "clinic/federation.toml", status=0)
    trained = "runs/clinic/model.safetensors"
    output = run_cli("run", "clinic/federation.toml", "--out", "runs/continued", "--init", trained, status=0)
    assert "model's accuracy was" in output
    mismatched = write_weights(Path("given"), w=np.ones(1))
    assert "only in the model" in run_cli(
        "run", "clinic/federation.toml", "--out", "runs/refused", "--init", mismatched
    )


# Commands.


@pytest.mark.parametrize("name", ["model.safetensors", "summary.json", "report.html"])
def test_run_does_not_overwrite_unrelated_files(clinic: Path, run_cli: RunCli, name: str) -> None:
    Path("mine").mkdir()
    Path("mine", name).write_text("mine")
    output = run_cli("run", "clinic/federation.toml", "--out", "mine")
    assert f"mine holds {name}, and no run that made them" in output
    (only_file,) = Path("mine").iterdir()
    assert only_file.read_text() == "mine"


def test_run_fails_if_its_folder_is_deleted(clinic: Path, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch) -> None:
    def remove_run_folder(*_: object) -> None:
        shutil.rmtree("runs/clinic", ignore_errors=True)

    monkeypatch.setattr("fedbucket.local.federation.LocalFederation._deliver", remove_run_folder)
    assert f"{clinic.parent}/runs/clinic is gone" in run_cli("run", "clinic/federation.toml")


def test_verify_detects_a_replaced_model_file(clinic: Path, run_cli: RunCli) -> None:
    run_cli("run", "clinic/federation.toml", status=0)
    assert "2 rounds, 0 bad" in run_cli("verify", "clinic", status=0)
    first = Path("runs/clinic/buckets/parent/clinic/public/models/000000.safetensors")
    shutil.copy(first, "runs/clinic/model.safetensors")
    assert "model.safetensors differs from model 2" in run_cli("verify", "clinic")


def test_changed_task_causes_a_warning(clinic: Path, run_cli: RunCli) -> None:
    run_cli("run", "clinic/federation.toml", status=0)
    fedbucket.open("clinic").model()
    change(clinic / "task.py", "torch.nn.ReLU()", "torch.nn.Hardsigmoid()")
    with pytest.warns(UserWarning, match="has changed since clinic was run"):
        fedbucket.open("clinic").model()


@pytest.mark.lengthy
def test_second_run_warns_that_epsilon_adds_up(clinic: Path, run_cli: RunCli) -> None:
    protect_examples(clinic)
    assert "adds up" not in run_cli("run", "clinic/federation.toml", status=0)
    output = run_cli("run", "clinic/federation.toml", "--out", "runs/other", status=0)
    assert "the ε of all runs on the same data adds up" in output


def test_run_fails_if_the_model_diverges(clinic: Path, run_cli: RunCli) -> None:
    use_plain_sgd(clinic, learning_rate=1e30)  # the weights stay finite
    change(clinic / "federation.toml", "rounds = 2", "rounds = 1")
    assert "No metric of the last model is a finite number: it has diverged" in run_cli("run", "clinic/federation.toml")
    assert '"metrics": {"accuracy": null}' in Path("runs/clinic/rounds.jsonl").read_text()
    for command in (("status", "clinic"), ("watch", "clinic", "--once")):
        assert "No metric of the last model is a finite number" in run_cli(*command)


@pytest.mark.parametrize("initialisation", ["", ZEROS], ids=["random", "zeros"])
def test_run_fails_if_the_model_never_changes(clinic: Path, run_cli: RunCli, initialisation: str) -> None:
    append(clinic / "task.py", initialisation)
    append(clinic / "task.py", "\n\ndef train(model, source, round_):\n    pass\n")
    output = run_cli("run", "clinic/federation.toml")
    assert "No round changed the model: the learning rate is too small, or train() returns what it was given." in output
    assert json.loads(Path("runs/clinic/summary.json").read_text())["exit_status"] == 1


def test_a_metric_that_is_not_finite_can_be_watched(clinic: Path, run_cli: RunCli) -> None:
    append(
        clinic / "task.py",
        '\n\ndef metrics(output, target):\n    return {"auc": torch.nan, "up": torch.inf, "rows": len(output)}\n',
    )
    run_cli("run", "clinic/federation.toml", status=0)
    assert "not finite" in run_cli("watch", "clinic", "--once", status=0)


def test_invalid_summary_is_named(clinic: Path, run_cli: RunCli) -> None:
    run_cli("run", "clinic/federation.toml", status=0)
    Path("runs/clinic/summary.json").write_text("{}")
    assert "summary.json: is not a valid run summary" in run_cli("export", "clinic", "--to", "json")


def test_quorum_above_the_client_count_is_refused(run_cli: RunCli) -> None:
    budget = ["--epsilon", "8", "--delta", "1e-5", "--rounds", "5"]
    command = ["privacy", "calibrate", "--clip-norm", "1", *budget, "--quorum", "5"]
    for clients in ([], ["--clients", 3]):
        assert "--quorum 5: expected --clients, and a quorum no larger than that" in run_cli(
            *command, *clients, status=2
        )


def test_unknown_run_lists_the_existing_runs(clinic: Path, run_cli: RunCli) -> None:
    assert f"found none in {clinic.parent}/runs" in run_cli("status", "clinc")
    run_cli("run", "clinic/federation.toml", status=0)
    assert "the name of one under runs/: found clinic" in run_cli("status", "clinc")


def test_unfinished_run_has_a_partial_report(clinic: Path, run_cli: RunCli) -> None:
    parent = Path("runs/clinic/buckets/parent").resolve().as_uri()
    run_cli("start", "clinic/federation.toml", "--parent", parent, "--task", "clinic/task.py", status=0)
    output = run_cli("report", "clinic", status=0)
    assert "the run has not finished: the page shows what its shared bucket holds so far" in output
    assert "Not finished: no round has closed yet" in Path("runs/clinic/report.html").read_text()


def test_ledger_of_a_local_run_needs_the_run_option(clinic: Path, run_cli: RunCli) -> None:
    run_cli("run", "clinic/federation.toml", status=0)
    client = "clinic/clients/hospital-a.toml"
    output = run_cli("privacy", "ledger", client)
    assert f"`fedbucket privacy ledger {client} --run NAME` shows what was spent there" in output
    output = run_cli("privacy", "ledger", client, "--run", "clinic", status=0)
    assert (
        "clinic has no privacy ledger for hospital-a: it ran without differential privacy, or was simulated" in output
    )


def test_calibrate_names_missing_options(run_cli: RunCli) -> None:
    budget = ("--epsilon", 2, "--delta", 1e-5, "--rounds", 9)
    command = ("privacy", "calibrate", *budget, "--clip-norm", 1, "--unit", "example")
    assert "--learning-rate missing" in run_cli(*command, "--examples", 124, status=2)
    assert "--examples and --learning-rate missing" in run_cli(*command, status=2)


@pytest.mark.lengthy
def test_open_metrics_are_listed_as_not_covered(clinic: Path, run_cli: RunCli) -> None:
    protect_examples(clinic)
    append(clinic / "federation.toml", '\n[metrics]\nshare = "open"\n')
    for client in (clinic / "clients").glob("*.toml"):
        change(client, "share_metrics = false", "share_metrics = true")
    output = run_cli("run", "clinic/federation.toml", status=0)
    _, _, not_covered = output.partition("Not covered by ε:")
    assert "metrics shared openly" in not_covered


def test_reserved_tensor_name_is_refused(clinic: Path, run_cli: RunCli) -> None:
    module = "torch.nn.ParameterDict({'__metadata__': torch.nn.Parameter(torch.ones(2))})"
    append(clinic / "task.py", f"\n\ndef model():\n    return {module}\n")
    output = run_cli("start", "clinic/federation.toml", "--parent", "file:///nowhere", "--task", "clinic/task.py")
    assert "tensor '__metadata__': the safetensors format reserves this name" in output


# The environment, and simulations.


def test_example_without_dependencies_names_the_fix() -> None:
    # With -S, Python does not see any installed package.
    result = subprocess.run(
        [sys.executable, "-S", "-m", "examples.digits"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert result.returncode == 1
    assert result.stderr.startswith("click is not installed for ")
    assert f"`make demo` in {ROOT}" in result.stderr


def test_missing_azurite_names_the_install_command(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("fedbucket.local.emulators.stores.processes.find_azurite", lambda: None)
    with pytest.raises(FileNotFoundError, match=r"npm install --prefix \S+/fedbucket/azurite"):
        azure_emulator()


@pytest.mark.parametrize(
    ("python", "arguments", "expected"),
    [
        (None, ["PYTHON=python3.99"], "PYTHON=python3.99: there is no such program; expected Python 3.14"),
        ("3.9", [], ".venv is of Python 3.9, expected 3.14: make clean removes it"),
        ("3.13", [], ".venv is of Python 3.13, expected"),
        ("3.99", [f"PYTHON={sys.executable}"], ".venv is of Python 3.99, not of PYTHON="),
    ],
)
def test_make_refuses_an_unsuitable_python(
    tmp_path: Path, python: str | None, arguments: list[str], expected: str
) -> None:
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    if python is not None:
        (tmp_path / ".venv/bin").mkdir(parents=True)
        (tmp_path / ".venv/bin/python").write_text(f"#!/bin/sh\necho {python}\n")
        (tmp_path / ".venv/bin/python").chmod(0o755)
    environment = {"PATH": os.environ["PATH"]}  # a make that runs this test would pass on its own PYTHON and VENV
    command = ["make", "demo", *arguments]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode != 0
    assert expected in result.stdout


@pytest.mark.lengthy
def test_run_prunes_updates_beyond_keep_bytes(clinic: Path, run_cli: RunCli) -> None:
    change(clinic / "federation.toml", "rounds = 2", "rounds = 4")
    # A round's three updates and the clients' copies of them take about 6 kB, so only one round fits.
    change(clinic / "local.toml", "split =", "keep_bytes = 9000\nsplit =")
    assert "only the updates of the last round are kept" in run_cli("run", "clinic/federation.toml", status=0)
    remaining_files = {path.name for path in Path("runs/clinic").rglob("*.safetensors") if path.parent.name != "models"}
    assert remaining_files == {"000003.safetensors", "model.safetensors"}
    output = run_cli("verify", "runs/clinic", status=0)
    assert "4 rounds, 0 bad, 3 pruned" in output


@pytest.mark.lengthy
def test_simulation_gives_the_same_model_and_has_no_buckets(clinic: Path, run_cli: RunCli) -> None:
    run_cli("run", "clinic/federation.toml", status=0)
    run_cli("run", "clinic/federation.toml", "--simulate", "--out", "runs/simulated", status=0)
    model, simulated = (Path("runs", run, "model.safetensors").read_bytes() for run in ("clinic", "simulated"))
    assert model == simulated
    assert not Path("runs/simulated/buckets").exists()
    output = run_cli("run", "clinic/federation.toml", "--simulate", "--out", "runs/simulated")
    assert "already exists, and a simulation cannot resume: choose another folder with --out" in output
    assert "holds a simulation, which cannot resume" in run_cli(
        "run", "clinic/federation.toml", "--out", "runs/simulated"
    )
    assert not Path("runs/simulated/buckets").exists()
    assert "has no buckets: it was simulated" in run_cli("status", "simulated")


def test_task_output_stays_out_of_the_json(clinic: Path) -> None:
    append(clinic / "task.py", "\n\nprint('loaded')\n")
    result = CliRunner().invoke(main, ["run", "clinic/federation.toml", "--simulate", "--json"])
    assert json.loads(result.stdout)["finished"]["round"] == 2
    assert "loaded" in result.stderr


@pytest.mark.lengthy
def test_simulation_restarts_after_its_folder_is_deleted(clinic: Path, run_cli: RunCli) -> None:
    models = set()
    for seed in ("1", "2"):
        options = ("--simulate", "--out", "runs/again", "--set", f"train.seed={seed}")
        run_cli("run", "clinic/federation.toml", *options, status=0)
        models.add(Path("runs/again/model.safetensors").read_bytes())
        shutil.rmtree("runs/again")
    assert len(models) == 2


def test_simulation_that_exceeds_memory_is_refused(
    clinic: Path, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedbucket.local.simulation.memory_bytes", lambda: 1000)
    output = run_cli("run", "clinic/federation.toml", "--simulate")
    assert "of memory, and this machine has 1.00" in output
    assert "run without --simulate" in output


def test_conflicting_options_are_refused(clinic: Path, run_cli: RunCli) -> None:
    output = run_cli("new", "another", "--template", "text", "--from", "clinic/data/hospital-a.csv", status=2)
    assert "expected one of --from, --template and --deployed" in output
    assert "--once or --web" in run_cli("watch", "clinic", "--once", "--web", status=2)
    output = run_cli("run", "clinic/federation.toml", "--seeds", 2, "--set", "train.seed=3", status=2)
    assert "expected --seeds or --set train.seed" in output


def test_many_overrides_give_a_short_folder_name(clinic: Path, run_cli: RunCli) -> None:
    use_plain_sgd(clinic)
    changes = ["train.momentum=0.123456789", "train.learning_rate=0.123456789", "stop.tolerance=0.000123456789"]
    options = []
    for assignment in [*changes, "round.deadline=7200"]:
        options += ["--set", assignment]
    run_cli("run", "clinic/federation.toml", *options, status=0)
    (folder,) = Path("runs").iterdir()
    assert len(folder.name) < 120


@pytest.mark.lengthy
@pytest.mark.parametrize("source", ["runs/clinic/summary.json", "nowhere.py"])
def test_load_failure_raises_fedbucket_error(clinic: Path, run_cli: RunCli, source: str) -> None:
    run_cli("run", "clinic/federation.toml", status=0)
    with pytest.raises(FedbucketError, match=r"name the Python file|no such file"):
        fedbucket.load("runs/clinic/model.safetensors", task=source)
    with pytest.raises(FedbucketError, match=r"missing\.safetensors"):
        fedbucket.load("missing.safetensors", task="clinic/task.py")
