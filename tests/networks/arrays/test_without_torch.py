"""The scikit-learn template from `new` to `load`, in processes that cannot import torch."""

import json
import os
import subprocess
import sys
from zipfile import ZipFile

import numpy as np
import pytest

import fedbucket
from examples.masked import mask
from fedbucket.deployment.cloud.packaging import package
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.weights import layout
from fedbucket.studies.create import new_federation
from fedbucket.studies.create.templates import TEMPLATES
from tests.support.patience import WAIT_TIMEOUT
from tests.support.studies.member_folders import MemberFolders

pytestmark = pytest.mark.lengthy

# Hides torch from imports. `sys.modules["torch"] = None` would not work, because SciPy treats any entry as the module.
NO_TORCH = """
import sys
from importlib.machinery import PathFinder

class WithoutTorch(PathFinder):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return None if name in ("torch", "dp_accounting") else super().find_spec(name, path, target)

sys.meta_path[sys.meta_path.index(PathFinder)] = WithoutTorch
"""
PRELUDE = """
import json, os
from importlib.util import find_spec
from pathlib import Path
from click.testing import CliRunner
import fedbucket
from fedbucket.ui.cli import main

assert find_spec("torch") is None

def cli(*words):
    done = CliRunner().invoke(main, words, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.stdout
"""
RUN = """
cli("new", "risk", "--template", "sklearn", "--no-privacy", "--no-secure-aggregation")
cli("run", "risk/federation.toml", "--rounds", "4", "--out", "run")
model = fedbucket.load("run/model.safetensors", "risk/task.py")
print(json.dumps(model.predict([[-2, 0, 0, 0, 0, 0, 0, 2], [2, 0, 0, 0, 0, 0, 0, -2]]).tolist()))
"""
DEPLOY = """
from fedbucket.aggregator import rounds
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.stores import open_store

parent = Path("parent").resolve().as_uri()
clients = sorted(Path("risk/clients").glob("*.toml"))
cli("start", "risk/federation.toml", "--parent", parent, "--task", "risk/task.py")
pin = read_federation(Path("risk/federation.toml")).sha256
for file in clients:
    state = Path(file.stem).resolve().as_uri()
    agreement = f'[[agreement]]\\nparent = "{parent}"\\nsettings_sha256 = "{pin}"'
    file.write_text(f'state = "{state}"\\n' + file.read_text().replace("[[agreement]]", agreement))
    cli("privacy", "open", str(file))
    cli("client", "run", str(file), "--once")
rounds.sweep(rounds.Parent(open_store(parent), open_store, time_limit=540), "00000000")
assert "Local-only" in cli("client", "evaluate", str(clients[0]))
evaluation = json.loads(cli("client", "evaluate", str(clients[0]), "--json"))
print(json.dumps(evaluation))
"""


def run_without_torch(folder, script):
    """Run the script in a new process, and return the JSON value on the last line of its output."""
    (folder / "sitecustomize.py").write_text(NO_TORCH)
    options = {"cwd": folder, "env": os.environ | {"PYTHONPATH": str(folder)}, "timeout": WAIT_TIMEOUT}
    process = subprocess.run([sys.executable, "-c", PRELUDE + script], capture_output=True, text=True, **options)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout.splitlines()[-1])


def write_template(folder, rounds, private=False):
    new_federation(folder, TEMPLATES["sklearn"], epsilon=None, masked=False)
    settings = (folder / "federation.toml").read_text().replace("rounds = 10", f"rounds = {rounds}")
    if private:
        terms = 'unit = "client"\nepsilon = 1000\ndelta = 1e-5\n'
        settings = settings.replace('mechanism = "none"', f'mechanism = "ornstein-uhlenbeck"\n{terms}clip_norm = 1')
        settings += '\n[strategy]\nname = "fedavg"\nweights = "uniform"\n'
        for file in folder.glob("clients/*.toml"):
            client_text = file.read_text().replace('["none"]', '["ornstein-uhlenbeck"]\nmax_epsilon = 1000')
            file.write_text(f'{client_text}[budget]\nadjacency = "replace-one"\n{terms}')
    (folder / "federation.toml").write_text(settings)
    return folder / "federation.toml"


def test_the_template_runs_and_loads_without_torch(tmp_path):
    assert run_without_torch(tmp_path, RUN) == [1, 0]  # the predicted classes of the two rows in RUN
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["federated_accuracy"] > 0.85
    assert len(summary["alone"]) == len(summary["by_client"]) == 3
    assert summary["pooled_accuracy"] is None
    assert "a local one was <b>not tested" in (tmp_path / "run/report.html").read_text()


def test_deployed_clients_train_and_evaluate_without_torch(tmp_path):
    write_template(tmp_path / "risk", rounds=1, private=True)
    evaluation = run_without_torch(tmp_path, DEPLOY)
    assert evaluation["round"] == 1
    assert evaluation["federated"]["metrics"]["accuracy"] > 0.7
    assert evaluation["alone"]["rows"] == evaluation["federated"]["rows"]


@pytest.mark.parametrize("private", [False, True])
def test_secure_aggregation_matches_the_plain_average(tmp_path, private):
    def train(settings):
        return fedbucket.run(settings, out=settings.parent / "run", simulate=True, baselines=False).model().coef_

    masked = write_template(tmp_path / "masked", rounds=1, private=private)
    mask(masked, colluding=0)
    plain = train(write_template(tmp_path / "plain", rounds=1))
    distance = np.linalg.norm(train(masked) - plain) / np.linalg.norm(plain)
    if private:
        assert 1e-3 < distance < 0.6  # only the masked run has clipping and noise
    else:
        assert distance < 1e-4


def test_functions_can_stand_in_for_the_task_file(tmp_path):
    settings = write_template(tmp_path / "risk", rounds=2)
    (tmp_path / "risk/local.toml").unlink()
    functions = {"initial_weights": lambda: {"w": np.zeros(1)}, "train": lambda weights, *_: {"w": weights["w"] + 1}}
    assert fedbucket.run(settings, functions, out=tmp_path / "run").model()["w"] == pytest.approx([2])


@pytest.mark.parametrize("cloud", ["gcp", "azure"])
def test_a_package_requires_torch_only_for_a_pytorch_task(tmp_path, cloud):
    sklearn_task = write_template(tmp_path / "risk", rounds=1).with_name("task.py")
    torch_task = tmp_path / "net.py"
    torch_task.write_text("def model(): ...\ndef data(source, split): ...")
    for tasks, needs_torch in [([sklearn_task], False), ([sklearn_task, torch_task], True)]:
        _, client_zip = package(cloud, tmp_path / "dist", tasks)
        with ZipFile(client_zip) as client:
            lists_torch = "torch==" in client.read("requirements.txt").decode()
            assert lists_torch is needs_torch


def test_members_without_torch_approve_and_run_a_study(tmp_path, monkeypatch):
    # These modules use `find_spec` to check whether torch is installed.
    for module in ("deployment.runtime.client_side", "studies.members.member_access"):
        monkeypatch.setattr(f"fedbucket.{module}.find_spec", lambda _: None)
    code = b"def initial_weights(): return {'w': [0.0]}\ndef train(weights, *_): return {'w': weights['w'] + 1}\n"
    grove = MemberFolders(tmp_path)
    for client in ("alder", "birch"):
        (tmp_path / client / "task.py").write_bytes(code)
    model = layout.dump({"w": np.zeros(1)}, {"federation": "grove.first", "round": "0"})
    grove.start(terms={"task_sha256": sha256(code)}, table=None, model=model, privacy={"mechanism": "none"})
    for client in ("alder", "birch"):
        approved = grove.approve(client)
        assert approved.exit_code == 0, approved.output
    grove.step(5)
    trained_file = grove.bucket.read(str(keys.Model("grove.first", 2)))
    assert layout.load(trained_file)["w"] == pytest.approx([2])
