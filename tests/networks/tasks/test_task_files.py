"""A task of several files: what its digest covers, how it imports, and where it is installed and packaged.

`write` creates the sample task PROJECT. Its train() returns `nets.SCALE`, which is 1 by default, and its
initial_weights() uses the modules in lib/ to return 6. A task's path is either its folder (`subpath` is "") or its
main file (`subpath` is "task.py"). A keyword of `write`, such as `nets="…"`, sets the source of that module.
"""

import shutil
import sys
from zipfile import ZipFile

import pytest

from fedbucket.client.consortium.tasks import list_approvable_files, list_task_files
from fedbucket.deployment.cloud.member_package import add_tasks, build_package
from fedbucket.deployment.cloud.packaging import package
from fedbucket.learners.kinds import task_needs_torch
from fedbucket.local.preflight import require_identical_task_copies
from fedbucket.networks.arrays.task import load_array_task
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import RunStopped, SettingsError, TaskError
from tests.support.learners.task_projects import PROJECT, digest, write


def test_single_file_digest_ignores_neighbouring_files(tmp_path):
    """No import names a helper: numpy.py is the task itself, fedbucket is a library, and data/ holds no code."""
    code = "import numpy, fedbucket, data\n"
    beside = {"other.py": "", "requirements.txt": "numpy", "fedbucket/__init__.py": "", "data/a.csv": ""}
    folder = write(tmp_path, {"numpy.py": code} | beside)
    assert digest(folder / "numpy.py") == sha256(code.encode())


@pytest.mark.parametrize("name", PROJECT)
@pytest.mark.parametrize("subpath", ["", "task.py"])
def test_task_with_a_changed_module_is_not_run(tmp_path, name, subpath):
    approved = digest(write(tmp_path) / subpath)
    write(tmp_path, {name: PROJECT[name] + "raise SystemExit\n"})
    with pytest.raises(TaskError, match="was not run"):
        load_array_task(tmp_path / subpath, approved_sha256=approved)


def test_folder_digest_covers_only_modules_and_requirements(tmp_path):
    before = digest(write(tmp_path))
    write(tmp_path, {"data/a.csv": "1", "env/pyvenv.cfg": "", "env/site.py": "", ".git/hook.py": "", "._nets.py": ""})
    assert digest(tmp_path) == digest(tmp_path / "task.py") == before
    after_each_addition = [digest(write(tmp_path, {name: "x"})) for name in ("requirements.txt", "plugins/unused.py")]
    assert len({before, *after_each_addition}) == 3


def test_tasks_run_the_modules_read_at_load_time(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(write(tmp_path / "stray", nets="SCALE = 7"))
    first = load_array_task(write(tmp_path / "v1", nets="SCALE = 1") / "task.py")
    second = load_array_task(write(tmp_path / "v2", nets="SCALE = 2") / "task.py")
    write(tmp_path / "v1", nets="SCALE = 9")
    assert first.module.train() == 1
    assert second.module.train() == 2
    assert first.module.initial_weights() == 6
    assert not {"nets", "lib", "task"} & sys.modules.keys()


def test_computed_imports_work_and_libraries_take_precedence(tmp_path):
    extra_code = (
        "import importlib.metadata\nzoo = importlib.import_module('zoo.' + 'big')\nimportlib.metadata.version\n"
    )
    write(tmp_path, PROJECT | {"zoo/big.py": "N = 5", "json/make.py": ""}, task=PROJECT["task.py"] + extra_code)
    module = load_array_task(tmp_path).module
    assert module.zoo.N == 5
    assert module.json.loads("1") == 1
    assert task_needs_torch(tmp_path) is False


def test_an_error_names_the_line_of_the_helper(tmp_path):
    with pytest.raises(TaskError, match=r"ZeroDivisionError.*\(sizes.py, line 2\)"):
        load_array_task(write(tmp_path, PROJECT | {"lib/sizes.py": "\n1 / 0"}))


def test_approving_the_main_module_excludes_its_helpers(tmp_path):
    code = "def initial_weights(): pass\ndef train(): import nets\n"
    write(tmp_path / "tasks", task=code)
    path = tmp_path / list_task_files(tmp_path)[sha256(code.encode())]
    with pytest.raises(ModuleNotFoundError):
        load_array_task(path, approved_sha256=sha256(code.encode())).module.train()


@pytest.mark.parametrize("place", ["tasks", "tasks/any name"])
@pytest.mark.parametrize("subpath", ["", "task.py"])
def test_a_member_has_a_task_only_with_the_same_modules(tmp_path, place, subpath):
    approved = digest(write(tmp_path / "parent", PROJECT | {"requirements.txt": "einops"}) / subpath)
    member = tmp_path / "member"
    shutil.copytree(tmp_path / "parent", member / place)
    assert load_array_task(member / list_task_files(member)[approved], approved_sha256=approved).module.train() == 1
    write(member / place, nets="SCALE = -1")
    assert approved not in list_task_files(member)


@pytest.mark.lengthy
@pytest.mark.parametrize("is_member_package", [False, True])
@pytest.mark.parametrize("subpath", ["", "task.py"])
def test_a_package_has_the_task_with_its_digest_and_no_data(tmp_path, subpath, is_member_package):
    task = write(tmp_path / "project", PROJECT | {"requirements.txt": "einops==0.8.1", "rows.csv": "1"}) / subpath
    if is_member_package:
        add_tasks(tmp_path, [task], None)
        build_package(tmp_path, "gcp", None, print)
    else:
        package("gcp", tmp_path / "dist", [task])
    function = tmp_path / "function"
    with ZipFile(tmp_path / "dist/gcp-client.zip") as archive:
        archive.extractall(function)
    path = function / list_approvable_files(function)[digest(task)]
    assert load_array_task(path, approved_sha256=digest(task)).module.initial_weights() == 6
    requirements = (function / "requirements.txt").read_text()
    if task.is_dir():  # requirements.txt belongs to a task only if the task is the whole folder
        assert "einops==0.8.1" in requirements
    else:
        assert "einops==0.8.1" not in requirements
    assert not list(function.rglob("*.csv"))


def test_a_package_refuses_two_versions_of_a_helper(tmp_path):
    first = write(tmp_path / "a")
    second = write(tmp_path / "b", other="import nets", nets="SCALE = 2")
    with pytest.raises(SettingsError, match=r"nets\.py: more than one"):
        package("gcp", tmp_path / "dist", [first / "task.py", second / "other.py"])


def test_a_local_run_refuses_clients_whose_helpers_differ(tmp_path):
    tasks = {"a": write(tmp_path / "a"), "b": write(tmp_path / "b") / "task.py"}
    require_identical_task_copies(tasks)
    with pytest.raises(RunStopped, match=r"c: .* that of a in nets\.py"):
        require_identical_task_copies(tasks | {"c": write(tmp_path / "c", nets="SCALE = -1")})
