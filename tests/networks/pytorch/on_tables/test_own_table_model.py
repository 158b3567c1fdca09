"""A changed copy of the built-in table task predicts raw rows, as its own code would."""

import csv
import io
import random
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

import fedbucket
from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.weights import layout
from tests.support.studies.parties import Parties
from tests.support.ui.command_line import fedbucket as run_command

SETTINGS = """name = "net"
rounds = 2
round = {{ quorum = 1, deadline = "1h" }}
train = {{ learning_rate = 1.0 }}
privacy = {{ mechanism = "none" }}
client = [{{ id = "a", examples = 50 }}]
[table]
version = 2
model = "mlp"
task = "{task}"
target = "{target}"
person = "id"
columns.died = {{ kind = "category", levels = ["no", "yes"] }}
columns.ward = {{ kind = "category", levels = ["a", "b", "c"] }}
columns.age = {{ kind = "numeric", range = [20, 90], missing = "column" }}
columns.seen = {{ kind = "date", range = [2020-01-01, 2022-01-01], format = "%d.%m.%Y" }}
"""
ROWS = "died,ward,age,seen\nno,a,31.5,02.03.2020\nyes,b,80,31.12.2021\nno,c,55,\nyes,a,64,01.06.2021\n"
TANH = ("torch.nn.ReLU()", "torch.nn.Tanh()")  # the tensors keep their shapes, so the built-in model would load too
SQUARED = ("rows.inputs[in_split]", "rows.inputs[in_split] ** 2")
ONE_OUTPUT = ("len(TABLE.classes) or 1", "1")
LOGIT_LOSS = """
def loss(output, target):
    return torch.nn.functional.binary_cross_entropy_with_logits(output[:, 0], target.float())
"""
SIGMOID = ("torch.nn.Linear(HIDDEN, outputs)", "torch.nn.Linear(HIDDEN, outputs), torch.nn.Sigmoid()")
RISK_LOSS = LOGIT_LOSS.replace("_with_logits", "")
SOFTMAX = ("torch.nn.Linear(HIDDEN, outputs)", "torch.nn.Linear(HIDDEN, outputs), torch.nn.Softmax(1)")
PROBABILITY_LOSS = "\ndef loss(output, target):\n    return torch.nn.functional.nll_loss(output.log(), target)\n"


def write_task(path, *changes, added=""):
    code = BUILT_IN["table"].read_text()
    for old, new in changes:
        assert old in code
        code = code.replace(old, new)
    path.write_text(code + added)
    return path


def publish_settings(folder):
    (folder / "federation.json").write_bytes(read_federation(folder / "federation.toml").to_bytes())


def write_model(folder, target, *changes, added=""):
    """Write a task, its settings and a model with random weights. Return the module's own outputs for `ROWS`."""
    kind = "regression" if target == "age" else "classification"
    (folder / "federation.toml").write_text(SETTINGS.format(task=kind, target=target))
    publish_settings(folder)
    (folder / "rows.csv").write_text(ROWS)
    task = load_task(
        write_task(folder / "task.py", *changes, added=added), read_federation(folder / "federation.toml").table
    )
    module = task.model(seed=3)
    weights = {name: 3 * tensor.numpy() for name, tensor in module.state_dict().items()}
    module.load_state_dict({name: torch.from_numpy(array) for name, array in weights.items()})
    (folder / "model.safetensors").write_bytes(layout.dump(weights, {}))
    inputs, _ = task.data(str(folder / "rows.csv"), "test").tensors
    return module(inputs).detach()


def load(folder):
    return fedbucket.load(folder / "model.safetensors", folder / "task.py")


def read_inputs(target):
    return pd.read_csv(io.StringIO(ROWS)).drop(columns=target)


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:.*missing")
class TestOutputs:
    @pytest.mark.parametrize(
        ("target", "changes", "added", "last_class"),
        [
            ("died", [TANH, SQUARED], "", lambda outputs: outputs.softmax(1)[:, 1]),
            ("died", [ONE_OUTPUT], LOGIT_LOSS, lambda outputs: outputs[:, 0].sigmoid()),
            ("died", [ONE_OUTPUT, SIGMOID], RISK_LOSS, lambda outputs: outputs[:, 0]),
            ("ward", [TANH], "", lambda outputs: outputs.softmax(1)[:, 2]),
            ("ward", [SOFTMAX], PROBABILITY_LOSS, lambda outputs: outputs[:, 2]),
        ],
    )
    def test_probabilities_follow_the_tasks_code(self, tmp_path, target, changes, added, last_class):
        outputs = write_model(tmp_path, target, *changes, added=added)
        probabilities = load(tmp_path).predict_proba(read_inputs(target))
        assert probabilities[:, -1] == pytest.approx(last_class(outputs).numpy(), abs=1e-5)
        assert probabilities.sum(axis=1) == pytest.approx(1, abs=1e-5)

    def test_a_regression_predicts_in_the_targets_unit(self, tmp_path):
        outputs = write_model(tmp_path, "age", TANH)
        assert load(tmp_path).predict(read_inputs("age")) == pytest.approx(55 + 35 * outputs[:, 0].numpy(), abs=1e-3)

    def test_rows_outside_the_criteria_are_predicted_too(self, tmp_path):
        outputs = write_model(tmp_path, "died", TANH)
        with (tmp_path / "federation.toml").open("a") as settings:
            settings.write("include.age = { at_least = 60 }\n")
        publish_settings(tmp_path)
        risks = load(tmp_path).predict_proba(read_inputs("died"))[:, 1]
        assert risks == pytest.approx(outputs.softmax(1)[:, 1].numpy(), abs=1e-5)

    @pytest.mark.parametrize(
        ("change", "reason"),
        [
            (("rows.targets[in_split]", "rows.targets[in_split] ** 3"), "other targets"),
            (("mse_loss(output[:, 0], target)", "mse_loss(output[:, 0].exp(), target)"), "not smallest"),
            (("np.ones_like(rows.held_out)", "np.arange(len(rows.held_out)) > 0"), "one example per row"),
        ],
    )
    def test_outputs_of_unknown_meaning_are_withheld(self, tmp_path, change, reason):
        write_model(tmp_path, "age", change)
        model = load(tmp_path)
        assert isinstance(model.module, torch.nn.Module)
        with pytest.raises(TaskError, match=reason):
            model.predict(read_inputs("age"))

    def test_a_file_without_its_settings_says_what_to_pass(self, tmp_path):
        write_model(tmp_path, "died", TANH)
        settings = (tmp_path / "federation.json").rename(tmp_path / "other.json")
        with pytest.raises(TaskError, match="`settings`"):
            load(tmp_path)
        assert fedbucket.load(tmp_path / "model.safetensors", tmp_path / "task.py", settings=settings).classes

    def test_predict_says_when_it_assumes_the_built_in_task(self, tmp_path):
        write_model(tmp_path, "died", TANH)
        assert "--task" in run_command("predict", "model.safetensors", "rows.csv", cwd=tmp_path).stderr
        named = run_command("predict", "model.safetensors", "rows.csv", "--task", "task.py", cwd=tmp_path)
        assert "--task" not in named.stderr


def read_risks(output):
    return np.array([float(row["probability_yes"]) for row in csv.DictReader(io.StringIO(output))])


@pytest.mark.lengthy
def test_a_local_run_names_its_task(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    draw = random.Random(0)
    for site in "ab":
        days = draw.choices(range(30), k=60)
        Path(f"{site}.csv").write_text("days,died\n" + "".join(f"{n},{'yes' if n > 12 else 'no'}\n" for n in days))
    options = ["--model", "mlp", "--no-privacy", "--rounds", 2]
    run_command("new", "net", "--from", "a.csv", "b.csv", *options, cwd=tmp_path)
    task = write_task(tmp_path / "net/task.py", TANH)
    for file in Path("net/clients").glob("*.toml"):
        file.write_text(file.read_text().replace('task = "table"', 'task = "../task.py"'))
    run = fedbucket.run("net/federation.toml", simulate=True, baselines=False, quiet=True)

    risks = read_risks(run_command("predict", "net", "a.csv", cwd=tmp_path).stdout)
    assert risks == pytest.approx(run.model().predict_proba(pd.read_csv("a.csv"))[:, 1])
    task.write_text(task.read_text().replace("Tanh", "ELU"))
    assert "differs from the run's task" in run_command("predict", "net", "a.csv", cwd=tmp_path).stderr


@pytest.mark.lengthy
def test_members_of_an_additive_draft_train_the_coordinators_network(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("hill", "lake")
    coordinator = tmp_path / "parent"
    task = write_task(coordinator / "task.py", TANH)
    draft = coordinator / "federation.toml"
    draft.write_text(draft.read_text().replace('"additive"', '"mlp"').replace('holdout = "secret"\n', ""))
    parties.parent("start federation.toml --purpose trial --task task.py --yes --set train.learning_rate=1.0")
    assert read_settings(parties.store, "cardio.readmission").declared("hill").examples == 150  # its card has 120

    for member in ("hill", "lake"):
        (tmp_path / member / "tasks").mkdir()
        shutil.copy(task, tmp_path / member / "tasks")
        parties.run(member, f"approve client.toml --yes --fingerprint {parties.members.fingerprint}")
    for step in range(4):
        for member in ("hill", "lake"):
            parties.run(member, "client run client.toml --once")
        parent_rounds.sweep(parent_rounds.Parent(parties.store, open_store, time_limit=540), f"step-{step}")

    (coordinator / "new.csv").write_text("days\n3\n25\n")
    assert "--task" in parties.parent("predict new.csv", status=1)
    other = write_task(coordinator / "other.py")
    assert "is not the task" in parties.parent(f"predict new.csv --task {other}", status=1)
    parties.parent("predict new.csv --task task.py --out risks.csv")
    risks = read_risks((coordinator / "risks.csv").read_text())
    parties.parent("export --to csv --out result")
    exported = fedbucket.load(coordinator / "result/model.safetensors", task)
    from_bucket = fedbucket.open(parties.url).model(task)
    for model in (exported, from_bucket):
        assert model.predict_proba({"days": [3, 25]})[:, 1] == pytest.approx(risks)
