"""The zips that the clouds run: the same bytes twice, complete, and with every requirement pinned."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from zipfile import ZipFile

import numpy as np
import pytest
from click.testing import CliRunner

from fedbucket.aggregator.rounds import start
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.deployment.cloud.packaging import package
from fedbucket.local.emulators.events.calls import Caller, Request
from fedbucket.local.emulators.hosts.functions import azure_function, gcp_function
from fedbucket.protocol import keys
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.records import Withdrawal
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.stores import exists
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.weights import layout
from fedbucket.ui.cli import main
from tests.support.deployment.packages import ROOT, RUNS, TASK, filled, packaged

ENTRY = {"gcp": "main", "azure": "function_app"}
CLOUDS = pytest.mark.parametrize("cloud", ENTRY)

LOOK = """
import sys, {entry}
{entry}.side  # what an event would open
import fedbucket.deployment.runtime.{side}_side
house = [module for name, module in sys.modules.items() if name.partition(".")[0] in
         ("fedbucket", "{entry}")]
print(sorted({{module.__file__ for module in house if not module.__file__.startswith(sys.argv[1])}}))
print("torch" in sys.modules, "fedbucket.ui.cli" in sys.modules)
"""


def unpacked(cloud: str, side: str, folder: Path, libraries: Path | None = None) -> Path:
    written = package(cloud, folder, [TASK], libraries)
    (zip_,) = (path for path in written if path.name == f"{cloud}-{side}.zip")
    with ZipFile(zip_) as content:
        content.extractall(folder / side)
    return folder / side


@CLOUDS
def test_the_same_source_gives_the_same_bytes(cloud: str, tmp_path: Path) -> None:
    first = [path.read_bytes() for path in package(cloud, tmp_path / "one", [TASK])]
    os.utime(TASK)  # a new checkout has other times
    second = [path.read_bytes() for path in package(cloud, tmp_path / "two", [TASK])]
    assert first == second
    assert len(first) == 2


@CLOUDS
def test_a_zip_holds_its_side_and_nothing_of_the_other(cloud: str, tmp_path: Path) -> None:
    names = {}
    for path in package(cloud, tmp_path, [TASK]):
        with ZipFile(path) as content:
            names[path.stem.rpartition("-")[2]] = set(content.namelist())
    for side in names.values():
        assert {f"{ENTRY[cloud]}.py", "requirements.txt"} <= side
        assert {
            "fedbucket/__init__.py",
            "fedbucket/protocol/keys/__init__.py",
            "fedbucket/protocol/stores/gcs.py",
        } <= side
        assert not [name for name in side if "__pycache__" in name or name == "__init__.py"]
        packages = {name.split("/")[1] for name in side if name.count("/") > 1}
        assert packages <= {"protocol", "tables", "learners", "aggregator", "client", "deployment"}
        assert "fedbucket/aliases.toml" in side
        assert not [name for name in side if name.startswith(("fedbucket/tables/sql/", "fedbucket/deployment/cloud/"))]
    assert "fedbucket/aggregator/rounds.py" in names["parent"]
    assert {"fedbucket/client/rounds.py", "fedbucket/client/ledger/ledger.py", "task.py"} <= names["client"]
    assert not [
        name for name in names["parent"] if name.startswith(("fedbucket/client/", "fedbucket/learners/neural/", "task"))
    ]
    assert not [name for name in names["client"] if name.startswith("fedbucket/aggregator/")]


@pytest.mark.lengthy
@pytest.mark.parametrize("side", ["parent", "client"])
@CLOUDS
def test_an_unpacked_zip_starts_from_its_own_source_and_without_torch(cloud: str, side: str, tmp_path: Path) -> None:
    folder = unpacked(cloud, side, tmp_path)
    code = LOOK.format(entry=ENTRY[cloud], side=side)
    environment = {**os.environ, "PYTHONPATH": str(folder)}
    done = subprocess.run(
        [sys.executable, "-c", code, str(folder)], cwd=folder, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.split("\n")[:2] == ["[]", "False False"]


@pytest.mark.parametrize("side", ["parent", "client"])
def test_azures_host_is_told_where_the_queues_trigger_comes_from(side: str, tmp_path: Path) -> None:
    host = json.loads((unpacked("azure", side, tmp_path) / "host.json").read_text())
    # Without a bundle of extensions a host that is not .NET's knows HTTP and timers only.
    assert host["extensionBundle"]["id"] == "Microsoft.Azure.Functions.ExtensionBundle"
    assert host["extensionBundle"]["version"].startswith("[4.")


def test_without_a_task_only_the_parents_zip_is_written(tmp_path: Path) -> None:
    assert [path.name for path in package("gcp", tmp_path, [])] == ["gcp-parent.zip"]


def test_a_task_may_not_take_the_place_of_the_functions_own_file(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text("")
    done = CliRunner().invoke(
        main, ["package", "gcp", "--out", str(tmp_path / "dist"), "--task", str(tmp_path / "main.py")]
    )
    assert done.exit_code != 0
    assert "main.py: more than one file of this name" in done.output
    assert not (tmp_path / "dist").exists()


def test_a_task_is_a_python_module(tmp_path: Path) -> None:
    (tmp_path / "task.toml").write_text("")
    with pytest.raises(SettingsError, match="expected a task, which is a Python module"):
        package("gcp", tmp_path / "dist", [tmp_path / "task.toml"])
    assert not (tmp_path / "dist").exists()


def test_a_client_in_google_cloud_gets_what_its_task_imports(tmp_path: Path) -> None:
    (tmp_path / "more.txt").write_text("transformers==5.27.1")
    for folder, options in (("plain", []), ("more", ["--requirements", str(tmp_path / "more.txt")])):
        command = ["package", "gcp", "--task", str(TASK), "--out", str(tmp_path / folder), *options]
        assert CliRunner().invoke(main, command).exit_code == 0
    for zip_, ends in (("gcp-client.zip", "\ntransformers==5.27.1"), ("gcp-parent.zip", "")):
        plain, more = (
            ZipFile(tmp_path / folder / zip_).read("requirements.txt").decode() for folder in ("plain", "more")
        )
        assert more == plain + ends
    refused = CliRunner().invoke(main, ["package", "azure", "--requirements", str(tmp_path / "more.txt")])
    assert refused.exit_code == 2
    assert "hand them to deploy/azure-libraries.sh" in refused.output


# What a client in Azure brings along

NEVER_RUNS = (
    *("torch/include/ATen/ATen.h", "torch/test/Dict_test", "torch/bin/protoc", "torch/lib/libgloo.a"),
    *("scipy/stats/tests/test_stats.py", "torch/__pycache__/version.pyc"),
)


def test_a_client_brings_its_libraries_without_what_never_runs_and_hears_how_large_they_are(tmp_path: Path) -> None:
    said = packaged(tmp_path, "--libraries", str(filled(tmp_path / "libraries", *RUNS, *NEVER_RUNS)))
    with ZipFile(tmp_path / "azure-client.zip") as content:
        brought = {name for name in content.namelist() if name.startswith(".")}
        size = sum(file.file_size for file in content.infolist())
    assert brought == {f".python_packages/lib/site-packages/{name}" for name in RUNS}
    assert 4 * 10**6 < size < 8 * 10**6, "the four libraries, and our own source"
    assert f"azure-client.zip has {size / 1e6:.0f} MB when it is unpacked." in said
    assert "room" not in said


def test_a_package_for_which_azure_has_no_room_is_told_of(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedbucket.deployment.cloud.packaging.ROOM", 3 * 10**6)
    said = packaged(tmp_path, "--libraries", str(filled(tmp_path / "libraries", *RUNS)))
    assert "room for 3 MB" in said
    assert "--job" in said
    assert "CUDA" not in said
    assert "CUDA" in packaged(
        tmp_path, "--libraries", str(filled(tmp_path / "libraries", "torch/lib/libtorch_cuda.so"))
    )


def test_who_packages_again_without_the_libraries_is_told_that_they_are_gone(tmp_path: Path) -> None:
    packaged(tmp_path, "--libraries", str(filled(tmp_path / "libraries", *RUNS)))
    assert "azure-client.zip held libraries, and holds none now: add them again with --libraries" in packaged(tmp_path)
    assert "libraries" not in packaged(tmp_path)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["azure", "--task", str(TASK)], "expected libraries with torch among them"),
        (["azure"], "expected azure, and a --task"),
        (["gcp", "--task", str(TASK)], "expected azure, and a --task"),
    ],
)
def test_libraries_that_would_not_help_are_refused(arguments: list[str], said: str, tmp_path: Path) -> None:
    options = ["--out", str(tmp_path / "dist"), "--libraries", str(tmp_path)]
    done = CliRunner().invoke(main, ["package", *arguments, *options])
    assert done.exit_code != 0
    assert said in done.output
    assert not (tmp_path / "dist").exists()


# In an environment of their own, with nothing but what their requirements.txt names.

ENGINE = ("azure-functions-runtime", "azurefunctions-extensions-base")  # what Azure brings itself
OTHERS = ("3.12", "3.13")  # the other Pythons that the clouds run


def interpreter(version: str) -> Path:
    """Find a Python of this version, or skip."""
    on_path = map(Path, os.environ.get("PATH", "").split(os.pathsep))
    for place in [*on_path, *Path.home().glob(f".pyenv/versions/{version}*/bin")]:
        found = place / f"python{version}"
        if found.exists() and ".pyenv/shims" not in str(found):
            return found
    pytest.skip(f"no Python {version} on this machine")


def environment(python: Path, folder: Path, requirements: Path, cloud: str, apart: Path | None = None) -> Path:
    """Make an environment; return its interpreter. The requirements are installed there, or in a folder apart."""
    subprocess.run([python, "-m", "venv", folder], check=True)
    pip = [folder / "bin/python", "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    place = ["--no-deps", "--no-compile", "--target", apart] if apart else []
    subprocess.run([*pip, *place, "-r", requirements], check=True)
    if cloud == "azure":
        constraint = ["--constraint", ROOT / "constraints.txt"]
        subprocess.run([*pip, "--no-deps", "--ignore-requires-python", *constraint, *ENGINE], check=True)
    return folder / "bin/python"


def swept(cloud: str, folder: Path, variables: Mapping[str, str], python: Path, log: Path) -> str:
    """Start an unpacked package in its host, fire its timer, and return what it logged."""
    settings = {**variables, "FEDBUCKET_QUEUE": "objects", "FEDBUCKET_TIMER": "0 */5 * * * *", "PYTHONPATH": ""}
    if cloud == "gcp":
        running = gcp_function(folder, "on_timer", settings, log, python=python)
        path = "/"
    else:
        running = azure_function(folder, settings, log, python=python)
        path = "/admin/functions/on_timer"
    with running as host:
        status, failed = Caller().post(host, Request(path, {"Content-Type": "application/json"}, {}, timeout=300))
    assert failed is None, (status, log.read_text())
    return log.read_text()


def begun(folder: Path) -> tuple[FileStore, FederationSettings]:
    """A federation of one client, whose first round is open."""
    privacy = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}
    content = {
        "name": "trial",
        "rounds": 2,
        "round": {"quorum": 1, "deadline": 600},
        "train": {"learning_rate": 1.0},
        "privacy": privacy,
        "client": [{"id": "hospital-a", "examples": 20}],
    }
    settings = validate(FederationSettings, content, "settings")
    parent = FileStore(folder)
    weights = {"weight": np.zeros((10, 64), np.float32)}
    start(parent, settings, layout.dump(weights, {"federation": "trial", "round": "0"}))
    return parent, settings


@pytest.mark.slow
@pytest.mark.parametrize("version", [f"{sys.version_info.major}.{sys.version_info.minor}", *OTHERS])
@CLOUDS
def test_the_parents_package_runs_with_its_own_requirements_alone(cloud: str, version: str, tmp_path: Path) -> None:
    folder = unpacked(cloud, "parent", tmp_path)
    python = environment(interpreter(version), tmp_path / "venv", folder / "requirements.txt", cloud)
    parent, _ = begun(tmp_path / "bucket")
    withdrawal = Withdrawal(federation="trial", round=0, client="hospital-a")
    parent.create(str(keys.Answer("trial", "hospital-a", 0, withdrawn=True)), withdrawal.to_bytes())
    said = swept(cloud, folder, {"FEDBUCKET_PARENT": f'bucket = "{parent.url}"'}, python, tmp_path / "log")
    assert '"sweep done"' in said
    assert exists(parent, str(keys.Model("trial", 1)))
    missing = subprocess.run([python, "-c", "import torch"], capture_output=True)
    assert missing.returncode != 0, "the parent's requirements bring torch"


@pytest.mark.slow
@CLOUDS
def test_the_clients_package_trains_with_its_own_requirements_alone(cloud: str, tmp_path: Path) -> None:
    requirements = ROOT / f"{cloud}_function/client/requirements.txt"
    libraries = tmp_path / "libraries" if cloud == "azure" else None  # where the package brings them along
    python = environment(Path(sys.executable), tmp_path / "venv", requirements, cloud, libraries)
    folder = unpacked(cloud, "client", tmp_path, libraries)
    parent, settings = begun(tmp_path / "bucket")
    np.savez(tmp_path / "data.npz", train_inputs=np.ones((20, 64), np.float32), train_targets=np.arange(20) % 10)
    (tmp_path / "state").mkdir(mode=0o700)
    state = FileStore(tmp_path / "state")
    Ledger(state, "data").open("example", "add-or-remove", bytes(32))
    own = f"""
        id = "hospital-a"
        data = "{tmp_path / "data.npz"}"
        state = "{state.url}"
        [budget]
        unit = "example"
        adjacency = "add-or-remove"
        epsilon = 4.0
        delta = 1e-5
        [[agreement]]
        federation = "trial"
        task = "task.py"
        parent = "{parent.url}"
        settings_sha256 = "{settings.sha256}"
        mechanisms = ["ornstein-uhlenbeck"]
        max_epsilon = 4.0
    """
    said = swept(cloud, folder, {"FEDBUCKET_CLIENT": own}, python, tmp_path / "log")
    assert '"sweep done"' in said
    assert exists(parent, str(keys.Answer("trial", "hospital-a", 0)))


@CLOUDS
def test_a_client_for_tables_requires_the_pinned_libraries_of_any_client_less_torch(cloud: str, tmp_path: Path) -> None:
    required = {}
    for kind, tasks in {"tables": [], "task": [TASK]}.items():
        with ZipFile(package(cloud, tmp_path / kind, tasks, tables=not tasks)[1]) as content:
            assert [name for name in content.namelist() if name.startswith("requirements")] == ["requirements.txt"]
            required[kind] = {
                line.partition(" ;")[0] for line in content.read("requirements.txt").decode().splitlines()
            }
    names = {kind: {pin.partition("==")[0] for pin in pins} for kind, pins in required.items()}
    assert required["tables"] <= required["task"], "make requirements"
    assert "torch" in names["task"] - names["tables"]
    assert {"numpy", "scipy", "cryptography", "dp-accounting"} <= names["tables"], "the last composes DP-SGD charges"
