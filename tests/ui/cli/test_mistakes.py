"""What a new user does wrong, and what is said: where, what was expected, what came, and what to do."""

import json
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
from fedbucket.learners.neural.task import load_task
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.weights import layout
from fedbucket.ui.cli import main
from tests.support.ui import clinic_folder
from tests.support.ui.clinic_folder import Said, change

ROOT = Path(__file__).parents[3]


ZEROS = """

drawn = model


def model():
    found = drawn()
    weights = list(found.parameters())
    torch.nn.utils.vector_to_parameters(torch.zeros(sum(each.numel() for each in weights)), weights)
    return found
"""


clinic = clinic_folder.clinic


said = clinic_folder.said


def append(path: Path, text: str) -> None:
    path.write_text(path.read_text() + text)


def protect_examples(clinic: Path, epsilon: float = 8.0) -> None:
    """Agree on noise for every single example, with a model and a training that it fits."""
    privacy = f'mechanism = "ornstein-uhlenbeck"\nunit = "example"\nepsilon = {epsilon}\ndelta = 1e-5\nclip_norm = 1.0'
    change(clinic / "federation.toml", 'mechanism = "none"', privacy)
    change(clinic / "federation.toml", "local_epochs = 2\nbatch_size = 32\n", "")
    budget = f'[budget]\nunit = "example"\nadjacency = "add-or-remove"\nepsilon = {epsilon}\ndelta = 1e-5\n'
    for client in (clinic / "clients").glob("*.toml"):
        change(client, 'mechanisms = ["none"]', f'mechanisms = ["ornstein-uhlenbeck"]\nmax_epsilon = {epsilon}')
        change(client, "[[agreement]]", f"{budget}\n[[agreement]]")


def test_a_sound_run_ends_with_its_accuracy_and_without_a_warning(clinic: Path, said: Said) -> None:
    told = said("run", "clinic/federation.toml", status=0)
    assert "three sites, two rounds On 400 test rows, the federated model's accuracy was" in told
    for word in ("declared", "averaged", "nothing"):
        assert word not in told
    assert said("status", "clinic", status=0).strip() == "clinic: finished after 2 rounds"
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
def test_what_of_data_does_not_fit_model_is_said_before_anything_begins(
    clinic: Path, said: Said, old: str, new: str, expected: str
) -> None:
    change(clinic / "task.py", old, new)
    told = said("run", "clinic/federation.toml")
    assert f"hospital-a, hospital-b and hospital-c: {clinic}/task.py: " in told
    assert expected in told
    assert not Path("runs/clinic/buckets").exists()


@pytest.mark.parametrize("dtype", ["double", "long"])
def test_targets_that_a_loss_does_not_take_are_named(clinic: Path, said: Said, dtype: str) -> None:
    change(clinic / "task.py", "FEATURES]).long()", f"FEATURES]).{dtype}()")
    loss = "torch.nn.functional.huber_loss(output[:, 0], target)"
    append(clinic / "task.py", f"\n\ndef loss(output, target):\n    return {loss}\n")
    told = said("run", "clinic/federation.toml")
    named = {"double": "torch.float64", "long": "torch.int64"}[dtype]
    assert (
        f"data() gives targets, the second of each pair, in {named}, and model() has weights in torch.float32" in told
    )
    assert re.search(r"hospital-[abc]: ", told)


def test_a_client_with_another_model_is_named(clinic: Path, said: Said) -> None:
    other = (clinic / "task.py").read_text().replace("16", "32")
    (clinic / "other.py").write_text(other)
    change(clinic / "clients/hospital-b.toml", "../task.py", "../other.py")
    told = said("run", "clinic/federation.toml")
    assert "hospital-b: its task's model() is not that of hospital-a: 0.bias: (32,), not (16,)" in told
    assert "hospital-c" not in told


def test_a_task_that_standardises_by_its_own_mean_is_refused_before_the_first_charge(clinic: Path, said: Said) -> None:
    protect_examples(clinic)
    change(clinic / "task.py", "    # Each row", "    rows[:, :-1] -= rows[:, :-1].mean(axis=0)\n    # Each row")
    told = said("run", "clinic/federation.toml")
    assert "removing one row from" in told
    assert "hospital-a.csv changes the values of other rows" in told
    assert "Use constants that all clients agree on; nothing was charged" in told
    assert not [path for path in Path("runs/clinic/private").rglob("*") if path.is_file()]


def test_a_task_that_holds_rows_out_by_their_position_is_named_and_goes_on(clinic: Path, said: Said) -> None:
    protect_examples(clinic)
    change(
        clinic / "task.py",
        "np.array([crc32(row.tobytes()) % VALIDATION == 0 for row in rows])",
        "np.arange(len(rows)) % 5 == 0",
    )
    told = said("run", "clinic/federation.toml", status=0)
    assert "moves others into or out of training" in told
    assert "Hold rows out by their content" in told


def test_a_task_in_which_each_row_stands_alone_passes(clinic: Path, said: Said) -> None:
    protect_examples(clinic)
    assert "removing one row" not in said("run", "clinic/federation.toml", status=0)


def test_a_split_that_is_drawn_anew_at_each_call_is_refused(clinic: Path, said: Said) -> None:
    """What is held back would be trained on, and seem to be known."""
    change(
        clinic / "task.py",
        "np.array([crc32(row.tobytes()) % VALIDATION == 0 for row in rows])",
        "np.random.default_rng().random(len(rows)) < .2",
    )
    told = said("run", "clinic/federation.toml")
    assert "returns different examples at each call, so held-out examples leak into training" in told


def test_rows_in_another_order_at_each_call_are_the_same_rows(clinic: Path, said: Said) -> None:
    change(clinic / "task.py", "    # Each row", "    np.random.default_rng().shuffle(rows)\n    # Each row")
    assert re.search(
        r"Finished clinic[^:]*: \w+ sites, (2|two) rounds", said("run", "clinic/federation.toml", status=0)
    )


@pytest.mark.parametrize(
    "more",
    [
        "def metrics(output, target):\n    return {'precision': 1 / int(output.argmax(1).sum() and 1)}\n"
        "def model():\n    net = torch.nn.Linear(FEATURES, 2)\n    torch.nn.init.zeros_(net.weight)\n"
        "    torch.nn.init.zeros_(net.bias)\n    return net",
        "def train(model, source, round_):\n    next(model.parameters()).data += 1\n"
        "    return torch.nn.DataParallel(model)",
        "whole = data\ndef data(source, split):\n    found = whole(source, {'train': 'train', 'test': 'test'}[split])\n"
        "    return TensorDataset(found.tensors[0] + .1 * torch.randn(found.tensors[0].shape), found.tensors[1])",
    ],
    ids=["a metric that an untrained model has not", "a wrapped model", "augmented, and nothing held back"],
)
def test_what_is_unusual_and_sound_runs(clinic: Path, said: Said, more: str) -> None:
    append(clinic / "task.py", f"\n\n{more}\n")
    assert re.search(
        r"Finished clinic[^:]*: \w+ sites, (2|two) rounds", said("run", "clinic/federation.toml", status=0)
    )


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        (
            "def train(model, source, round_):\n    return torch.nn.Linear(2, 2)",
            "train() returned another model, which would be ignored",
        ),
        (
            "def model():\n    return torch.nn.LazyLinear(2)",
            "model() has a lazy layer, whose weights 'weight' have no size yet",
        ),
        ("__import__('n' + 'et')", "if net is part of the task, name the folder with task.py as the task"),
        (
            "def model():\n    return torch.nn.GRU(FEATURES, 2)",
            "model() gives a tuple, expected one tensor: return the part to train on",
        ),
    ],
    ids=["another model", "lazy", "two files", "several outputs"],
)
def test_a_mistake_in_a_ported_task_comes_with_what_to_do(clinic: Path, said: Said, more: str, expected: str) -> None:
    (clinic / "net.py").write_text("")
    append(clinic / "task.py", f"\n\n{more}\n")
    assert expected in said("run", "clinic/federation.toml")


def test_advice_that_would_not_help_is_not_given(clinic: Path, said: Said) -> None:
    change(clinic / "task.py", "rows[:, :FEATURES])", "rows[:, :FEATURES]).long().abs() + 99")
    change(clinic / "task.py", "torch.nn.Linear(FEATURES, 16)", "torch.nn.EmbeddingBag(5, 16)")
    told = said("run", "clinic/federation.toml")
    assert "model() does not take the inputs of data()" in told
    assert "float()" not in told


def test_a_single_row_that_is_left_for_the_last_batch_stops_no_batch_normalisation(clinic: Path, said: Said) -> None:
    change(clinic / "task.py", "torch.nn.ReLU()", "torch.nn.BatchNorm1d(16), torch.nn.ReLU()")
    task = load_task(clinic / "task.py")
    rows = len(task.data(str(clinic / "data/hospital-a.csv"), "train"))
    change(clinic / "federation.toml", "batch_size = 32", f"batch_size = {rows - 1}")
    assert re.search(
        r"Finished clinic[^:]*: \w+ sites, (2|two) rounds", said("run", "clinic/federation.toml", status=0)
    )


# The data.


def test_a_test_set_that_fails_is_told_before_any_budget_is_spent(clinic: Path, said: Said) -> None:
    protect_examples(clinic)
    change(clinic / "local.toml", "data/test.csv", "data/tset.csv")
    told = said("run", "clinic/federation.toml")
    assert (
        f"{clinic}/local.toml, test: {clinic}/task.py: data('data/tset.csv', 'test') raised FileNotFoundError" in told
    )
    assert not [path for path in Path("runs/clinic/private").rglob("*.json") if path.is_file()]


def test_a_data_file_that_is_missing_is_named_by_its_whole_path(clinic: Path, said: Said) -> None:
    (clinic / "data/hospital-b.csv").unlink()
    told = said("run", "clinic/federation.toml")
    assert f"hospital-b: there is nothing at {clinic}/data/hospital-b.csv" in told


@pytest.mark.parametrize("data", ["postgresql://db/patients", "SELECT * FROM " + "patients, " * 40])
def test_a_task_that_cannot_read_what_is_no_path_says_why_itself(clinic: Path, said: Said, data: str) -> None:
    change(clinic / "clients/hospital-b.toml", 'data = "../data/hospital-b.csv"', f'data = "{data}"')
    told = said("run", "clinic/federation.toml")
    assert "there is nothing at" not in told
    assert f"hospital-b: {clinic}/task.py: data('{data}', 'train') raised" in told


@pytest.mark.parametrize("lines", [0, 1])
def test_a_table_without_rows_is_named(clinic: Path, said: Said, lines: int) -> None:
    table = clinic / "data/hospital-b.csv"
    table.write_text("".join(table.read_text().splitlines(keepends=True)[:lines]))
    assert f"hospital-b: no rows in {table}" in said("run", "clinic/federation.toml")


@pytest.mark.parametrize("declared", [15000, 15])
def test_declared_and_present_rows_that_differ_are_said_before_the_first_round(
    clinic: Path, said: Said, declared: int
) -> None:
    change(clinic / "federation.toml", "examples = 150", f"examples = {declared}")
    told = said("run", "clinic/federation.toml", status=0)
    present = int(re.search(rf"hospital-b: {declared} examples are declared .*there are (\d+) to train on", told)[1])
    assert 100 < present < 150
    assert told.index("are declared") < told.index("round 1/")
    page = Path("runs/clinic/report.html").read_text()
    assert "Declared examples" in page
    assert f"hospital-b {declared}" in page


def test_more_rows_than_declared_are_refused_where_one_of_them_is_protected(clinic: Path, said: Said) -> None:
    protect_examples(clinic)
    change(clinic / "federation.toml", "examples = 150", "examples = 119")
    told = said("run", "clinic/federation.toml")
    assert re.search(r"hospital-b: .*: 119 examples are declared .* there are 1\d\d to train on", told)
    assert "exceed the agreed ε = 8 (unit: one example, add-or-remove; δ = 1e-05)" in told
    assert not [path for path in Path("runs/clinic/private").rglob("*.json") if path.is_file()]


def test_one_value_that_is_no_number_names_the_client_first_and_its_column(clinic: Path, said: Said) -> None:
    change(clinic / "task.py", "np.loadtxt(Path(source)", "np.genfromtxt(Path(source)")
    change(clinic / "task.py", "skiprows=1, dtype=np.float32, ndmin=2", "skip_header=1, dtype=np.float32")
    header, first, *rows = (clinic / "data/hospital-b.csv").read_text().splitlines()
    cells = [row.split(",") for row in rows]
    for row in cells[:10]:  # one of them is in the training split at least
        row[3] = ""
    (clinic / "data/hospital-b.csv").write_text("\n".join([header, first, *map(",".join, cells)]))
    told = said("run", "clinic/federation.toml", status=4)
    assert re.search(
        r"hospital-b: the inputs of data\(\) hold NaN or infinity in \d+ of 1\d\d examples: .* column 3", told
    )
    first_line = "1 of 3 clients took no part in the model. hospital-b: rejected: non-finite"
    assert told.index(first_line) < told.index("Report runs/clinic")
    assert first_line in said("status", "clinic", status=4)
    assert first_line in Path("runs/clinic/report.html").read_text().partition("<h2")[0]


# Settings.


def test_a_learning_rate_at_which_all_diverge_is_no_success(clinic: Path, said: Said) -> None:
    change(clinic / "federation.toml", "learning_rate = 0.5", "learning_rate = 1e30")
    change(clinic / "local.toml", "baselines = false\n", "")
    told = said("run", "clinic/federation.toml", status=4)
    assert "No round was averaged, so nothing was learned: the last model is the first one. hospital-a" in told
    assert "use a smaller learning_rate" in told
    assert "round 1/2 is void: no update was averaged" in told
    assert "accuracy" not in told
    assert "%" not in told.partition("No round was averaged")[2]
    summary = json.loads(Path("runs/clinic/summary.json").read_text())
    assert next(iter(summary)) == "warning"
    assert summary["exit_status"] == 4
    assert summary["federated_accuracy"] is None
    assert summary["alone_accuracy"] is None
    page = Path("runs/clinic/report.html").read_text()
    assert "No round was averaged" in page.partition("<h2")[0]
    assert "the last model is the first one, untrained" in page
    assert "no common test set" not in page
    assert "Accuracy on the common test set" not in page
    assert "No round was averaged" in said("status", "clinic", status=4)


def test_without_a_privacy_section_both_ways_to_write_it_are_shown(clinic: Path, said: Said) -> None:
    change(clinic / "federation.toml", '[privacy]\nmechanism = "none"', "")
    told = said("run", "clinic/federation.toml")
    assert "privacy: is missing" in told
    assert 'To turn differential privacy off: [privacy] mechanism = "none"' in told
    assert '[privacy] mechanism = "ornstein-uhlenbeck" unit = "example"' in told


def test_noise_that_drowns_everything_is_said_with_the_epsilon_from_which_something_may_be_learned(
    clinic: Path, said: Said
) -> None:
    protect_examples(clinic, epsilon=0.001)
    told = said("run", "clinic/federation.toml", status=0)
    assert re.search(
        r"be learned.* from about ε = 0\.0\d+ \(unit: one example, add-or-remove; δ = 1e-05\)",
        told,
    )


def test_a_typo_is_named_with_its_line_and_what_was_meant(clinic: Path, said: Said) -> None:
    change(clinic / "federation.toml", "learning_rate =", "learning_rte =")
    change(clinic / "federation.toml", "examples = 150", "exmples = 150")
    change(clinic / "federation.toml", "rounds = 2\n", "rounds = 2\nlocal_epochs = 3\n")
    told = said("run", "clinic/federation.toml")
    lines = [line.partition(" ")[0] for line in (clinic / "federation.toml").read_text().splitlines()]
    for path, meant in (("train.learning_rte", "learning_rate"), ("client[1].exmples", "examples")):
        line = lines.index(path.partition(".")[2]) + 1
        assert re.search(rf'{re.escape(path)}: no such field, got .*; did you mean "{meant}"\? \(line {line}\)', told)
    assert 'local_epochs: no such field, got 3; did you mean "local_epochs" in [train]? (line 4)' in told


def test_more_rounds_than_the_scaffold_began_with_are_changed_in_one_place(clinic: Path, said: Said) -> None:
    change(clinic / "federation.toml", "rounds = 2", "rounds = 21")
    change(clinic / "federation.toml", "[train]", "[stop]\ntolerance = 1000.0\n\n[train]")
    assert "stopped after 1 round" in said("run", "clinic/federation.toml", status=0)


def test_a_device_that_is_not_there_is_said_at_the_start(clinic: Path, said: Said) -> None:
    change(clinic / "clients/hospital-b.toml", 'id = "hospital-b"', 'id = "hospital-b"\ndevice = "cuda:9"')
    told = said("run", "clinic/federation.toml")
    assert 'hospital-b: 1 mistake device: "cuda:9": torch' in told
    assert 'or use "cpu"' in told


def test_other_settings_than_the_runs_are_named(clinic: Path, said: Said) -> None:
    said("run", "clinic/federation.toml", status=0)
    change(clinic / "federation.toml", "learning_rate = 0.5", "learning_rate = 0.25")
    told = said("run", "clinic/federation.toml")
    assert "different settings: train.learning_rate: 0.25 here, 0.5 there; choose another folder" in told


def test_a_setting_that_belongs_elsewhere_is_sent_there(clinic: Path, said: Said) -> None:
    change(clinic / "federation.toml", 'mechanism = "none"', 'mechanism = "none"\nepsilon = 3.0')
    append(clinic / "federation.toml", "rounds = 3\n")
    told = said("run", "clinic/federation.toml")
    assert '"epsilon" belongs to a different choice in [privacy]' in told
    assert 'client[2].rounds: no such field, got 3; "rounds" belongs at the top of the file' in told


def test_a_mistake_in_local_toml_has_its_line(clinic: Path, said: Said) -> None:
    change(clinic / "local.toml", "baselines = false", "baselnes = false")
    told = said("run", "clinic/federation.toml")
    assert 'baselnes: no such field, got false; did you mean "baselines"? (line 3)' in told


# Given weights.


def weights(path: Path, metadata: dict[str, str] | None = None, **arrays: NDArray[Any]) -> Path:
    path.write_bytes(layout.dump({name.replace("_", "."): array for name, array in arrays.items()}, metadata or {}))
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


def begun(bucket: str) -> dict[str, NDArray[Any]]:
    """Return global model 0 in a parent bucket."""
    return layout.load((Path(bucket) / "clinic/public/models/000000.safetensors").read_bytes())


def test_weights_in_which_nothing_can_be_trained_begin_nothing(clinic: Path, said: Said) -> None:
    command = ("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri())
    for given, expected in (({"ids": np.arange(3)}, "got ids (int64)"), ({}, "got no tensor at all")):
        told = said(*command, "--init", weights(Path("given"), **given))
        assert f"given: expected floating-point weights to train, {expected}" in told
    assert not Path("bucket").exists()


def test_weights_of_another_model_are_refused_with_both_lists_of_names(clinic: Path, said: Said) -> None:
    numbered = weights(Path("given"), **{"0": np.zeros((16, 8)), "1": np.zeros(16)})  # as Flower has them
    command = ("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", numbered)
    told = said(*command, "--task", "clinic/task.py")
    assert "only in the file: ['0', '1']" in told
    assert "only in the model: ['0.bias', '0.weight', '2.bias', '2.weight']" in told
    assert not Path("bucket").exists()
    assert "given was not checked against a task" in said(*command, status=0)


@pytest.mark.parametrize("name", ["e_weight", "h_weight"])
def test_a_tied_weight_gets_all_of_its_names(clinic: Path, said: Said, name: str) -> None:
    (clinic / "tied.py").write_text(TIED)
    given = weights(Path("given"), **{name: np.arange(12, dtype=np.float32).reshape(4, 3)})
    parent = Path("bucket").resolve().as_uri()
    said("start", "clinic/federation.toml", "--parent", parent, "--init", given, "--task", "clinic/tied.py", status=0)
    found = begun("bucket")
    assert found.keys() == {"e.weight", "h.weight"}
    assert np.array_equal(found["e.weight"], found["h.weight"])


def test_two_values_of_a_tied_weight_are_refused(clinic: Path, said: Said) -> None:
    (clinic / "tied.py").write_text(TIED)
    given = weights(Path("given"), e_weight=np.ones((4, 3), np.float32), h_weight=np.zeros((4, 3), np.float32))
    command = ("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", given)
    assert "two values of one weight: " in said(*command, "--task", "clinic/tied.py")
    assert not Path("bucket").exists()


@pytest.mark.parametrize("dtype", [np.float16, np.float64])
def test_given_weights_are_taken_in_the_precision_of_the_model(clinic: Path, said: Said, dtype: type) -> None:
    (clinic / "tied.py").write_text(TIED)
    given = weights(Path("given"), e_weight=np.ones((4, 3), dtype))
    parent = Path("bucket").resolve().as_uri()
    said("start", "clinic/federation.toml", "--parent", parent, "--init", given, "--task", "clinic/tied.py", status=0)
    assert {array.dtype for array in begun("bucket").values()} == {np.dtype(np.float32)}


def test_arrays_of_another_byte_order_are_the_same_weights(clinic: Path, said: Said) -> None:
    (clinic / "tied.py").write_text(TIED)
    np.savez("given.npz", **{"e.weight": np.full((4, 3), 2.5, ">f4")})
    command = ("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", "given.npz")
    said(*command, "--task", "clinic/tied.py", status=0)
    assert (begun("bucket")["e.weight"] == 2.5).all()


def test_a_weight_file_is_none_for_its_first_two_letters(clinic: Path, said: Said) -> None:
    """The length of a header is written first, and 19,280 is PK, as a zip begins."""
    header = b'{"w":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}}'.ljust(19280)
    given = Path("given.safetensors")
    given.write_bytes(len(header).to_bytes(8, "little") + header + bytes(4))
    assert given.read_bytes().startswith(b"PK")
    said("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", given, status=0)
    assert begun("bucket").keys() == {"w"}


def test_a_file_of_another_kind_is_named_and_begins_nothing(clinic: Path, said: Said) -> None:
    np.savez("text.npz", w=np.ones(3), classes=np.array(["a", "b"]))
    np.savez("nothing.npz")
    np.save("one.npy", np.ones(3))
    np.savez_compressed("damaged.npz", w=np.random.default_rng(0).random(999))
    whole = Path("damaged.npz").read_bytes()
    Path("damaged.npz").write_bytes(whole[:600] + b"\xff" * 20 + whole[620:])
    np.savez("long.npz", w=np.ones(3, np.longdouble))
    Path("old.pt").write_bytes(b"\x80\x02\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19.")
    command = ("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init")
    for given, expected in {
        "text.npz": "expected numbers of at most 64 bits, got something else in classes",
        "nothing.npz": "got no tensor at all",
        "damaged.npz": "a zip file that is not a NumPy archive",
        "long.npz": "expected numbers of at most 64 bits, got something else in w",
        "one.npy": "one array without a name: save named arrays with numpy.savez",
        "old.pt": "a PyTorch checkpoint, which can hold code",
    }.items():
        assert expected in said(*command, given)
    assert not Path("bucket").exists()


def test_a_tied_weight_gets_the_names_that_its_file_tells(clinic: Path, said: Said) -> None:
    given = weights(Path("given"), {"h.weight": "e.weight", "format": "pt"}, e_weight=np.ones((4, 3), np.float32))
    said("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", given, status=0)
    assert begun("bucket").keys() == {"e.weight", "h.weight"}


def test_a_model_of_ours_has_the_names_that_it_has_whatever_its_federation_is_called(clinic: Path, said: Said) -> None:
    given = weights(Path("given"), {"federation": "w", "round": "3"}, w=np.ones(3, np.float32))
    said("start", "clinic/federation.toml", "--parent", Path("bucket").resolve().as_uri(), "--init", given, status=0)
    assert begun("bucket").keys() == {"w"}


def test_sound_weights_are_taken_by_a_run(clinic: Path, said: Said) -> None:
    said("run", "clinic/federation.toml", status=0)
    given = "runs/clinic/model.safetensors"
    assert "model's accuracy was" in said(
        "run", "clinic/federation.toml", "--out", "runs/on", "--init", given, status=0
    )
    assert "only in the model" in said(
        "run", "clinic/federation.toml", "--out", "runs/no", "--init", weights(Path("given"), w=np.ones(1))
    )


# Commands.


@pytest.mark.parametrize("name", ["model.safetensors", "summary.json", "report.html"])
def test_a_folder_with_somebody_elses_files_is_not_written_into(clinic: Path, said: Said, name: str) -> None:
    Path("mine").mkdir()
    Path("mine", name).write_text("mine")
    told = said("run", "clinic/federation.toml", "--out", "mine")
    assert f"mine holds {name}, and no run that made them" in told
    assert [path.read_text() for path in Path("mine").iterdir()] == ["mine"]


def test_a_run_whose_folder_is_removed_meanwhile_ends_and_says_so(
    clinic: Path, said: Said, monkeypatch: pytest.MonkeyPatch
) -> None:
    def removed(*_: object) -> None:
        shutil.rmtree("runs/clinic", ignore_errors=True)

    monkeypatch.setattr("fedbucket.local.federation.LocalFederation._deliver", removed)
    assert f"{clinic.parent}/runs/clinic is gone" in said("run", "clinic/federation.toml")


def test_a_model_that_was_exchanged_after_the_run_is_found(clinic: Path, said: Said) -> None:
    said("run", "clinic/federation.toml", status=0)
    assert "2 rounds, 0 bad" in said("verify", "clinic", status=0)
    first = Path("runs/clinic/buckets/parent/clinic/public/models/000000.safetensors")
    shutil.copy(first, "runs/clinic/model.safetensors")
    assert "model.safetensors differs from model 2" in said("verify", "clinic")


def test_a_task_that_has_changed_since_the_run_is_told(clinic: Path, said: Said) -> None:
    said("run", "clinic/federation.toml", status=0)
    fedbucket.open("clinic").model()
    change(clinic / "task.py", "torch.nn.ReLU()", "torch.nn.Hardsigmoid()")
    with pytest.warns(UserWarning, match="has changed since clinic was run"):
        fedbucket.open("clinic").model()


def test_runs_of_the_same_data_say_that_what_they_spend_adds_up(clinic: Path, said: Said) -> None:
    protect_examples(clinic)
    assert "adds up" not in said("run", "clinic/federation.toml", status=0)
    assert "the ε of all runs on the same data adds up" in said(
        "run", "clinic/federation.toml", "--out", "runs/other", status=0
    )


def test_a_model_that_has_diverged_is_no_success(clinic: Path, said: Said) -> None:
    change(clinic / "federation.toml", "local_epochs = 2\nbatch_size = 32\n", "")
    change(clinic / "federation.toml", "rounds = 2", "rounds = 1")
    change(clinic / "federation.toml", "learning_rate = 0.5", "learning_rate = 1e30")  # the weights stay finite
    assert "No metric of the last model is a finite number: it has diverged" in said("run", "clinic/federation.toml")
    assert '"metrics": {"accuracy": null}' in Path("runs/clinic/rounds.jsonl").read_text()
    for look in (("status", "clinic"), ("watch", "clinic", "--once")):
        assert "No metric of the last model is a finite number" in said(*look)


@pytest.mark.parametrize("first", ["", ZEROS], ids=["drawn", "zeros"])
def test_a_model_that_no_round_has_changed_is_no_success(clinic: Path, said: Said, first: str) -> None:
    append(clinic / "task.py", first)
    append(clinic / "task.py", "\n\ndef train(model, source, round_):\n    pass\n")
    told = said("run", "clinic/federation.toml")
    assert "No round changed the model: the learning rate is too small, or train() returns what it was given." in told
    assert json.loads(Path("runs/clinic/summary.json").read_text())["exit_status"] == 1


def test_a_metric_that_is_not_finite_can_be_watched(clinic: Path, said: Said) -> None:
    append(
        clinic / "task.py",
        '\n\ndef metrics(output, target):\n    return {"auc": torch.nan, "up": torch.inf, "rows": len(output)}\n',
    )
    said("run", "clinic/federation.toml", status=0)
    assert "not finite" in said("watch", "clinic", "--once", status=0)


def test_a_summary_of_something_else_is_named(clinic: Path, said: Said) -> None:
    said("run", "clinic/federation.toml", status=0)
    Path("runs/clinic/summary.json").write_text("{}")
    assert "summary.json: is not a valid run summary" in said("export", "clinic", "--to", "json")


def test_a_quorum_of_more_clients_than_there_are_is_refused(said: Said) -> None:
    command = [
        "privacy",
        "calibrate",
        "--clip-norm",
        "1",
        "--epsilon",
        "8",
        "--delta",
        "1e-5",
        "--rounds",
        "5",
        "--quorum",
        "5",
    ]
    for more in ([], ["--clients", 3]):
        assert "--quorum 5: expected --clients, and a quorum no larger than that" in said(*command, *more, status=2)


def test_a_run_that_is_not_there_is_answered_with_those_that_are(clinic: Path, said: Said) -> None:
    assert f"found none in {clinic.parent}/runs" in said("status", "clinc")
    said("run", "clinic/federation.toml", status=0)
    assert "the name of one under runs/: found clinic" in said("status", "clinc")


def test_a_run_that_is_not_finished_has_a_page_of_what_is_there(clinic: Path, said: Said) -> None:
    said(
        "start",
        "clinic/federation.toml",
        "--parent",
        Path("runs/clinic/buckets/parent").resolve().as_uri(),
        "--task",
        "clinic/task.py",
        status=0,
    )
    assert "the run has not finished: the page shows what its parent bucket holds so far" in said(
        "report", "clinic", status=0
    )
    assert "Not finished: no round has closed yet" in Path("runs/clinic/report.html").read_text()


def test_the_account_of_a_runs_client_is_looked_for_in_the_run(clinic: Path, said: Said) -> None:
    said("run", "clinic/federation.toml", status=0)
    client = "clinic/clients/hospital-a.toml"
    assert f"`fedbucket privacy ledger {client} --run NAME` shows what was spent there" in said(
        "privacy", "ledger", client
    )
    told = said("privacy", "ledger", client, "--run", "clinic", status=0)
    assert "clinic has no privacy ledger for hospital-a: it ran without differential privacy, or was simulated" in told


def test_what_a_calibration_lacks_is_named(said: Said) -> None:
    command = (
        "privacy",
        "calibrate",
        "--epsilon",
        2,
        "--delta",
        1e-5,
        "--rounds",
        9,
        "--clip-norm",
        1,
        "--unit",
        "example",
    )
    assert "--learning-rate missing" in said(*command, "--examples", 124, status=2)
    assert "--examples and --learning-rate missing" in said(*command, status=2)


def test_metrics_that_are_shared_openly_are_named_beside_the_guarantee(clinic: Path, said: Said) -> None:
    protect_examples(clinic)
    append(clinic / "federation.toml", '\n[metrics]\nshare = "open"\n')
    for client in (clinic / "clients").glob("*.toml"):
        change(client, "share_metrics = false", "share_metrics = true")
    told = said("run", "clinic/federation.toml", status=0)
    assert "metrics shared openly" in told.partition("Not covered by ε:")[2]


def test_a_tensor_with_the_formats_own_name_is_named(clinic: Path, said: Said) -> None:
    named = "torch.nn.ParameterDict({'__metadata__': torch.nn.Parameter(torch.ones(2))})"
    change(
        clinic / "task.py", "    return torch.nn.Sequential(", f"    return {named}\n    return torch.nn.Sequential("
    )
    told = said("start", "clinic/federation.toml", "--parent", "file:///nowhere", "--task", "clinic/task.py")
    assert "tensor '__metadata__': the format keeps this name for itself" in told


# Around it.


def test_examples_outside_their_environment_say_how_to_install_them() -> None:
    done = subprocess.run(
        [sys.executable, "-S", "-m", "examples.digits"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert done.stderr.startswith("click is not installed for ")
    assert f"`make demo` in {ROOT}" in done.stderr


def test_azurite_that_is_missing_is_named_with_the_folder_where_it_is_installed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("fedbucket.local.emulators.stores.processes.find_azurite", lambda: None)
    with pytest.raises(FileNotFoundError, match=r"npm install --prefix \S+/fedbucket/azurite"):
        azure_emulator()


@pytest.mark.parametrize(
    ("python", "arguments", "expected"),
    [
        (None, ["PYTHON=python3.99"], "PYTHON=python3.99: there is no such program; expected Python ≥ 3.11"),
        ("3.9", [], ".venv is of Python 3.9, expected ≥ 3.11: make clean removes it"),
        ("3.10", [], ".venv is of Python 3.10, expected"),
        ("3.99", [f"PYTHON={sys.executable}"], ".venv is of Python 3.99, not of PYTHON="),
    ],
)
def test_a_python_that_make_cannot_take_is_named(
    tmp_path: Path, python: str | None, arguments: list[str], expected: str
) -> None:
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, tmp_path)
    if python is not None:
        (tmp_path / ".venv/bin").mkdir(parents=True)
        (tmp_path / ".venv/bin/python").write_text(f"#!/bin/sh\necho {python}\n")
        (tmp_path / ".venv/bin/python").chmod(0o755)
    done = subprocess.run(["make", "demo", *arguments], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert expected in done.stdout


def test_a_run_that_would_fill_the_disk_keeps_its_last_rounds_and_says_so(clinic: Path, said: Said) -> None:
    change(clinic / "federation.toml", "rounds = 2", "rounds = 4")
    change(clinic / "local.toml", "split =", "keep_bytes = 9000\nsplit =")  # an update takes a kilobyte
    assert "only the updates of the last round are kept" in said("run", "clinic/federation.toml", status=0)
    kept = {path.name for path in Path("runs/clinic").rglob("*.safetensors") if path.parent.name != "models"}
    assert kept == {"000003.safetensors", "model.safetensors"}
    told = said("verify", "runs/clinic", status=0)
    assert "4 rounds, 0 bad, 3 pruned" in told


def test_a_simulation_makes_the_model_of_a_run_and_leaves_no_buckets(clinic: Path, said: Said) -> None:
    said("run", "clinic/federation.toml", status=0)
    said("run", "clinic/federation.toml", "--simulate", "--out", "runs/simulated", status=0)
    model, simulated = (Path("runs", run, "model.safetensors").read_bytes() for run in ("clinic", "simulated"))
    assert model == simulated
    assert not Path("runs/simulated/buckets").exists()
    told = said("run", "clinic/federation.toml", "--simulate", "--out", "runs/simulated")
    assert "already exists, and a simulation cannot resume: choose another folder with --out" in told
    assert "holds a simulation, which cannot resume" in said("run", "clinic/federation.toml", "--out", "runs/simulated")
    assert not Path("runs/simulated/buckets").exists()
    assert "has no buckets: it was simulated" in said("status", "simulated")


def test_what_a_task_prints_is_no_part_of_the_json(clinic: Path) -> None:
    append(clinic / "task.py", "\n\nprint('loaded')\n")
    done = CliRunner().invoke(main, ["run", "clinic/federation.toml", "--simulate", "--json"])
    assert json.loads(done.stdout)["finished"]["round"] == 2
    assert "loaded" in done.stderr


def test_a_simulation_whose_folder_was_removed_begins_anew_in_the_same_process(clinic: Path, said: Said) -> None:
    models = set()
    for seed in ("1", "2"):
        said(
            "run",
            "clinic/federation.toml",
            "--simulate",
            "--out",
            "runs/again",
            "--set",
            f"train.seed={seed}",
            status=0,
        )
        models.add(Path("runs/again/model.safetensors").read_bytes())
        shutil.rmtree("runs/again")
    assert len(models) == 2


def test_a_simulation_that_would_not_fit_into_memory_is_refused_before_it_begins(
    clinic: Path, said: Said, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedbucket.local.simulation.memory_bytes", lambda: 1000)
    told = said("run", "clinic/federation.toml", "--simulate")
    assert "of memory, and this machine has 1.00" in told
    assert "run without --simulate" in told


def test_options_that_exclude_each_other_are_refused_and_not_passed_over(clinic: Path, said: Said) -> None:
    told = said("new", "another", "--template", "text", "--from", "clinic/data/hospital-a.csv", status=2)
    assert "expected one of --from, --template and --deployed" in told
    assert "--once or --web" in said("watch", "clinic", "--once", "--web", status=2)
    told = said("run", "clinic/federation.toml", "--seeds", 2, "--set", "train.seed=3", status=2)
    assert "expected --seeds or --set train.seed" in told


def test_many_changes_make_a_name_that_a_file_system_bears(clinic: Path, said: Said) -> None:
    changes = ["train.momentum=0.123456789", "train.learning_rate=0.123456789", "stop.tolerance=0.000123456789"]
    options = [part for change in [*changes, "round.deadline=7200"] for part in ("--set", change)]
    said("run", "clinic/federation.toml", *options, status=0)
    (folder,) = Path("runs").iterdir()
    assert len(folder.name) < 120


@pytest.mark.parametrize("source", ["runs/clinic/summary.json", "nowhere.py"])
def test_a_model_that_cannot_be_loaded_is_an_error_of_ours(clinic: Path, said: Said, source: str) -> None:
    said("run", "clinic/federation.toml", status=0)
    with pytest.raises(FedbucketError, match=r"name the Python file|no such file"):
        fedbucket.load("runs/clinic/model.safetensors", task=source)
    with pytest.raises(FedbucketError, match=r"missing\.safetensors"):
        fedbucket.load("missing.safetensors", task="clinic/task.py")
