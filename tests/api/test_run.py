"""`import fedbucket`: what scripts and notebooks do, with the same outcome as the commands.

`new_federation()` writes the study folder "clinic", and returns its task's functions by name. `write_run` writes the
results of a made-up run, without buckets.
"""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.protocol.errors import FedbucketError, RunStopped, TaskError
from tests.support.patience import WAIT_TIMEOUT
from tests.support.reports.recorded_runs import CLIENTS, command_output, write_run
from tests.support.ui.python_api import new_federation

TWO_ROUNDS = {"rounds": 2}


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_import_loads_no_heavy_library() -> None:
    heavy = ("torch", "pandas", "numpy", "pydantic", "google.cloud.storage", "azure.core", "boto3")
    code = f"import sys, fedbucket; print([name for name in {heavy} if name in sys.modules])"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout == "[]\n"


@pytest.mark.slow
@pytest.mark.lengthy
def test_functions_and_task_file_give_the_same_model() -> None:
    functions = new_federation()
    threads = torch.get_num_threads()
    run = fedbucket.run("clinic", functions, changes=TWO_ROUNDS, baselines=False, quiet=True)
    command_output("run", "clinic/federation.toml", "--set", "rounds=2", "--no-baselines", "--out", "by-command")
    assert run.summary["model_sha256"] == fedbucket.open("by-command").summary["model_sha256"]
    assert torch.get_num_threads() == threads, "the run must not change the caller's number of threads"
    assert run.summary["task"] is None  # functions have no task file to record
    with torch.no_grad():
        from_functions = run.model()
        from_task_file = fedbucket.open("by-command").model()
        torch.testing.assert_close(from_functions.state_dict(), from_task_file.state_dict())
    assert {(receipt.round, receipt.client) for receipt in run.receipts} == {
        (round_, client) for round_ in range(2) for client in run.summary["clients"]
    }
    assert not np.array_equal(run.weights(0)["0.weight"], run.weights()["0.weight"])


@pytest.mark.lengthy
def test_script_needs_no_main_guard_and_no_torch() -> None:
    """A worker process must not import the script, because that would start the run again with more workers."""
    new_federation()
    Path("script.py").write_text(
        "import sys, fedbucket\n"
        f"print(fedbucket.run('clinic', changes={TWO_ROUNDS}, baselines=False, quiet=True).ending)\n"
        "print('torch' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "script.py"], capture_output=True, text=True, timeout=WAIT_TIMEOUT)
    assert done.stdout == "finished after 2 rounds\nFalse\n", done.stderr


@pytest.mark.lengthy
def test_local_run_without_a_summary_only_rehearses_privacy() -> None:
    run = fedbucket.run("clinic", new_federation(), changes=TWO_ROUNDS, baselines=False, quiet=True)
    Path(run.place, "summary.json").unlink()
    result = fedbucket.open(run.place).result
    assert "only rehearses privacy" in result.privacy
    assert "ran on one machine" in result.methods


def test_run_exposes_plain_objects_and_frames() -> None:
    """The made-up run has five rounds. Only its first client has a ledger, and only its second shares a metric."""
    run = fedbucket.open(write_run("first", spent=2.5))
    assert [round_.number for round_ in run.rounds] == [0, 1, 2, 3, 4]
    frame = run.metrics.frame()
    shared_accuracy = frame[frame.name == "shared/accuracy"]
    sharing_clients = shared_accuracy.client.dropna().unique()
    assert sharing_clients.tolist() == [CLIENTS[1]]
    assert run.ledger.frame().to_dict("records") == [
        {
            "client": CLIENTS[0],
            "epsilon_spent": 2.5,
            "epsilon_budget": 9.0,
            "unit": "example",
            "adjacency": "add-or-remove",
            "delta": 1e-6,
            "epsilon_spent_if_masks_fail": None,
        }
    ]


@pytest.mark.parametrize(
    ("call", "command"),
    [
        (lambda: fedbucket.open("nowhere"), ("report", "nowhere")),
        (lambda: fedbucket.run("clinic", changes={"rouns": 3}), ("run", "clinic/federation.toml", "--set", "rouns=3")),
        (lambda: fedbucket.open("first").receipts, ("status", "first")),
    ],
    ids=["no such run", "no such setting", "no buckets"],
)
def test_api_and_command_give_the_same_error(call: Callable[[], object], command: tuple[str, ...]) -> None:
    new_federation()
    write_run("first")
    with pytest.raises(FedbucketError) as raised:
        call()
    assert f"Error: {raised.value}" in command_output(*command, status=1)


def test_missing_file_is_a_fedbucket_error() -> None:
    with pytest.raises(FedbucketError, match="`fedbucket new NAME` writes"):
        fedbucket.run("federation.toml")


def test_unknown_function_names_are_refused() -> None:
    functions = new_federation()
    with pytest.raises(TaskError, match=r'expected the functions "model" and "data".*got \[\'dat\', \'model\'\]'):
        fedbucket.run("clinic", {"model": functions["model"], "dat": functions["data"]}, quiet=True)


@pytest.mark.lengthy
def test_void_run_raises_and_a_rejected_client_warns() -> None:
    functions = new_federation()

    def nan_loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return output.sum() * float("nan")

    broken = functions | {"loss": nan_loss}
    with pytest.raises(RunStopped, match="nothing was learned"):
        fedbucket.run("clinic", broken, changes={"rounds": 1}, baselines=False, quiet=True)

    def data_with_nan(source: str, split: str) -> TensorDataset:
        rows: TensorDataset = functions["data"](source, split)
        inputs, targets = rows.tensors
        if "hospital-a" in source:
            inputs = inputs * float("nan")
        return TensorDataset(inputs, targets)

    one_site_broken = functions | {"data": data_with_nan}
    with pytest.warns(UserWarning, match="hospital-a: rejected: non-finite"):
        run = fedbucket.run("clinic", one_site_broken, changes={"rounds": 1}, out="one", baselines=False, quiet=True)
    assert run.rounds[0].cohort == ("hospital-b", "hospital-c")


def add_one(model: torch.nn.Module, source: str, round_: int) -> None:
    """Add 1 to every weight, so that the result of training is known."""
    with torch.no_grad():
        for weights in model.parameters():
            weights += 1


def test_custom_train_determines_the_update() -> None:
    functions = new_federation() | {"train": add_one, "data": lambda source, split: None}
    Path("clinic/local.toml").unlink()  # the file names a test set, but this task reads no data
    run = fedbucket.run("clinic", functions, changes=TWO_ROUNDS, quiet=True)
    for name, weights in run.weights().items():
        np.testing.assert_allclose(weights, run.weights(0)[name] + 2, rtol=1e-5)


def test_custom_train_is_seeded_per_client_and_round() -> None:
    draws: list[tuple[str, int, float]] = []

    def draw(model: torch.nn.Module, source: str, round_: int) -> None:
        draws.append((source, round_, torch.rand(()).item()))
        add_one(model, source, round_)

    functions = new_federation() | {"train": draw, "data": lambda source, split: None}
    Path("clinic/local.toml").unlink()
    for out in ("one", "two"):
        fedbucket.run("clinic", functions, changes=TWO_ROUNDS, out=out, quiet=True)
    # Each run makes six draws: three clients in two rounds.
    first_run = draws[:6]
    second_run = draws[6:]
    assert sorted(first_run) == sorted(second_run)
    assert len({number for *_, number in draws}) == 6


def test_custom_train_is_refused_under_example_level_dp() -> None:
    functions = new_federation() | {"train": add_one}
    command_output(
        "new", "private", "--model", "logistic", "--from", "clinic/data/hospital-a.csv", "clinic/data/hospital-b.csv"
    )
    with pytest.raises(RunStopped, match=r"hospital-a and hospital-b: .*impossible with a custom train"):
        fedbucket.run("private", functions, quiet=True)
    assert not list(Path("runs/private/buckets").glob("parent/*")), "the refused study must not be published"


@pytest.mark.lengthy
def test_custom_train_works_under_client_level_dp() -> None:
    functions = new_federation() | {"train": add_one, "data": lambda source, split: None}
    command_output(
        "new", "private", "--model", "logistic", "--from", "clinic/data/hospital-a.csv", "clinic/data/hospital-b.csv"
    )
    for settings in Path("private").rglob("*.toml"):
        text = settings.read_text().replace('unit = "example"', 'unit = "client"')
        settings.write_text(text.replace("add-or-remove", "replace-one"))
    run = fedbucket.run("private", functions, changes=TWO_ROUNDS, quiet=True)
    assert {account.unit for account in run.ledger} == {"client"}
    initial = run.weights(0)
    trained = run.weights(1)
    tensor_changes = [trained[name] - initial[name] for name in initial]
    weight_changes = np.concatenate([change.ravel() for change in tensor_changes])
    # Training changes every weight by the same amount, so any spread comes from the privacy noise.
    assert weight_changes.std() > 0.1, "the update has no noise"
