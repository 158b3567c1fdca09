"""Each role's installation, from the wheel, in an environment of its own: commands work or say what is missing."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from zipfile import ZipFile

import numpy as np
import pytest

from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol.weights import layout
from fedbucket.ui.cli import COMMANDS
from tests.installation.environments import Installed
from tests.support.checkout import ROOT
from tests.support.data.tables import PATIENTS, patients, table_of, write_csv
from tests.support.servers import emulators

pytestmark = pytest.mark.slow

Install = Callable[[str], Installed]
BUCKETS = {"gcp": "gcs", "azure": "azure", "s3": "s3"}
SETTINGS = """
name = "trial"
rounds = 2
[round]
quorum = 1
deadline = "10m"
[train]
learning_rate = 0.5
[privacy]
mechanism = "ornstein-uhlenbeck"
unit = "example"
epsilon = 4.0
delta = 1e-5
clip_norm = 1.0
[[client]]
id = "hospital-a"
examples = 200
"""
CLIENT = """
id = "hospital-a"
data = "hospital-a.csv"
state = "file://{state}"
[budget]
unit = "example"
adjacency = "add-or-remove"
epsilon = 4.0
delta = 1e-5
"""


def begun(installed: Installed, bucket: str, **variables: str) -> str:
    """Begin a federation in a bucket, as a parent does, and return what `status` says of it."""
    (installed.folder / "federation.toml").write_text(SETTINGS)
    weights = layout.dump({"weight": np.zeros((2, 8), np.float32)}, {})
    (installed.folder / "weights.safetensors").write_bytes(weights)
    assert '"name": "trial"' in installed.fedbucket("settings", "federation.toml", **variables)
    given = ("--parent", bucket, "--init", "weights.safetensors", "--verbose")
    said = installed.fedbucket("start", "federation.toml", *given, **variables)
    assert "the noise in the average" in " ".join(said.split()), "a parent is told how loud the noise will be"
    assert "0 rounds, 0 bad" in installed.fedbucket("verify", bucket, **variables)
    pruned = installed.fedbucket("prune", bucket, "--federation", "trial", "--before", "1", "--yes", **variables)
    assert "nothing to remove" in pruned
    return installed.fedbucket("status", bucket, **variables)


def test_the_wheel_holds_fedbucket_alone(wheel: Path) -> None:
    with ZipFile(wheel) as content:
        names = content.namelist()
    assert {name.partition("/")[0].partition("-")[0] for name in names} == {"fedbucket"}
    assert {"fedbucket/protocol/keys/__init__.py", "fedbucket/reports/render/templates/report.html"} <= set(names)
    assert {name for name in names if "test" in name.lower()} == {"fedbucket/local/common_test_set.py"}


def test_without_an_extra_a_parent_has_all_that_folders_need(install: Install) -> None:
    base = install("")
    assert "fedbucket, version" in base.fedbucket("--version")
    assert "version" in base.python("-m", "fedbucket", "--version")
    for command in COMMANDS:
        assert "Usage: fedbucket" in base.fedbucket(*command.split(), "--help")
    base.fedbucket("new", "fresh")
    assert "hospital-a  waiting" in begun(base, f"file://{base.folder}/parent")
    assert "gcp-parent.zip" in base.fedbucket("package", "gcp", "--out", "dist")
    assert "azure-client.zip" in base.fedbucket("package", "azure", "--out", "dist", "--task", "fresh/task.py")


def test_without_an_extra_the_other_roles_commands_say_what_they_lack(install: Install) -> None:
    base = install("")
    parent = f"file://{base.folder}/other"
    begun(base, parent)
    agreement = '[[agreement]]\nfederation = "trial"\ntask = "task.py"\n'
    (base.folder / "client.toml").write_text(CLIENT.format(state=base.folder / "state") + agreement)
    base.fedbucket("new", "lacking")
    lacking = {
        "local": ("run", "lacking/federation.toml"),
        "client": ("client", "run", "client.toml"),
        "report": ("report", parent, "--out", "page.html"),
        "gcp": ("status", "gs://bucket"),
        "azure": ("status", "az://account/container"),
        "s3": ("status", "s3://bucket"),
    }
    for extra, command in lacking.items():
        said = base.fedbucket(*command, fails=True)
        assert f"is missing: pip install 'fedbucket[{extra}]'" in said
        assert len(said.splitlines()) <= 2, said
    task = ("--parent", parent, "--task", "lacking/task.py")
    assert "pip install 'fedbucket[client]'" in base.fedbucket("start", "federation.toml", *task, fails=True)


@pytest.mark.parametrize("cloud", BUCKETS)
def test_with_a_clouds_extra_a_parent_has_the_same_on_a_bucket_there(cloud: str, install: Install) -> None:
    with emulators.running(BUCKETS[cloud]) as bucket:
        make_bucket(bucket)
        assert "hospital-a  waiting" in begun(install(cloud), bucket, **emulators.environment(BUCKETS[cloud]))


def test_with_the_report_extra_a_parent_makes_its_page_without_a_clients_libraries(install: Install) -> None:
    parent = install("report")
    bucket = f"file://{parent.folder}/parent"
    begun(parent, bucket)
    parent.fedbucket("report", bucket, "--out", "page.html")
    assert "ε = 4" in (parent.folder / "page.html").read_text()
    assert "None" in parent.python("-c", "from importlib.util import find_spec; print(find_spec('scipy'))")


def test_the_tables_extra_serves_a_whole_table_study_without_torch(install: Install) -> None:
    tables = install("tables")
    assert "None" in tables.python("-c", "from importlib.util import find_spec; print(find_spec('torch'))")
    for seed, name in enumerate("ab"):
        write_csv(tables.folder / f"{name}.csv", table_of(PATIENTS), patients(600, np.random.default_rng(seed)))
    tables.fedbucket("new", "study", "--from", "a.csv", "b.csv")
    assert "fits" in tables.fedbucket("check", "study/clients/a.toml")
    assert "Median" in tables.fedbucket("statistics", "study/federation.toml")
    tables.fedbucket("run", "study/federation.toml", "--rounds", "4")
    assert "10 rounds, 0 bad" in tables.fedbucket("verify", "study-rounds=4")
    tables.fedbucket("predict", "study-rounds=4", "a.csv", "--out", "risks.csv")
    assert len((tables.folder / "risks.csv").read_text().splitlines()) == 601
    tables.fedbucket("new", "neural", "--model", "mlp", "--from", "a.csv", "b.csv")
    assert "fedbucket[local]" in tables.fedbucket("run", "neural/federation.toml", fails=True)
    assert "Median" in tables.fedbucket("statistics", "neural/federation.toml")


@pytest.fixture(scope="module")
def local(install: Install) -> Installed:
    """The environment with torch: a run on one machine needs all that a client needs."""
    return install("local")


def test_a_client_opens_its_account_and_takes_part(local: Installed) -> None:
    local.fedbucket("new", "clinic")
    folder = local.folder / "clinic"
    parent = f"file://{local.folder}/clinic-parent"
    (folder / "federation.toml").write_text(SETTINGS)
    local.fedbucket("start", folder / "federation.toml", "--parent", parent, "--task", folder / "task.py")
    pin = local.fedbucket("settings", folder / "federation.toml").splitlines()[-1]
    own = CLIENT.format(state=local.folder / "clinic-state").replace("hospital-a.csv", "../data/hospital-a.csv")
    agreed = f"""
        [[agreement]]
        federation = "trial"
        task = "../task.py"
        parent = "{parent}"
        settings_sha256 = "{pin}"
        mechanisms = ["ornstein-uhlenbeck"]
        max_epsilon = 4.0
    """
    client = folder / "clients/hospital-a.toml"
    client.write_text(own + agreed)
    local.fedbucket("privacy", "open", client)
    assert "update uploaded" in local.fedbucket("client", "run", client, "--once")
    assert "1 round of trial" in local.fedbucket("privacy", "ledger", client)
    calibrate = ("--epsilon", 8, "--delta", 1e-5, "--rounds", 30, "--clip-norm", 1)
    assert "3.28759" in local.fedbucket("privacy", "calibrate", *calibrate)
    assert "the claim stands" in local.fedbucket("privacy", "audit", folder / "federation.toml", "--trials", 200)


def test_a_federation_runs_beside_modules_of_the_users_that_bear_our_names(local: Installed) -> None:
    for name in ("client", "protocol", "aggregator", "emulation", "tests"):
        (local.folder / f"{name}.py").write_text("raise AssertionError('the user\\'s own module was imported')\n")
    local.fedbucket("new", "beside", PYTHONPATH=str(local.folder))
    assert "Finished" in local.fedbucket("run", "beside/federation.toml", PYTHONPATH=str(local.folder))
    assert "0 bad" in local.python("-m", "fedbucket", "verify", "beside")


@pytest.mark.parametrize("template", ["image", "text", "lora-text"])
def test_a_template_runs_as_it_is(template: str, install: Install) -> None:
    """The last one fetches its encoder from Hugging Face."""
    local = install("local,lora" if template == "lora-text" else "local")
    local.fedbucket("new", template, "--template", template)
    said = local.fedbucket("run", f"{template}/federation.toml", "--rounds", 1, "--no-baselines")
    assert "three sites, one round" in " ".join(said.split())


def test_an_editable_installation_works_from_the_root_and_from_elsewhere(tmp_path: Path) -> None:
    """That of the environment which runs this test."""
    for folder in (ROOT, tmp_path):
        for command in ([sys.executable, "-m", "fedbucket"], [Path(sys.executable).with_name("fedbucket")]):
            done = subprocess.run([*command, "status", "--help"], cwd=folder, capture_output=True, text=True)
            assert done.returncode == 0, done.stderr
