"""An approved task runs only code that its digest covers, however it imports. Other files in its folder never run."""

import importlib
import py_compile
import sys
from zipfile import ZipFile

import pytest

from fedbucket.networks.arrays.task import load_array_task
from fedbucket.protocol.errors import TaskError
from tests.support.learners.task_projects import digest, write

HEAD = "import importlib, importlib.util, sys\nfrom pathlib import Path\nHERE = Path(__file__).parent\n"
TAIL = "\ndef initial_weights(): pass\ndef train(): return helper.VERSION\n"
ADD_SRC = "sys.path.insert(0, str(HERE / 'src'))\n"
BY_PATH = (
    "spec = importlib.util.spec_from_file_location('helper', HERE / 'src/helper.py')\n"
    "helper = importlib.util.module_from_spec(spec)\n"
    "spec.loader.exec_module(helper)"
)
IMPORTS = {
    "inserted": ADD_SRC + "import helper",
    "appended": "sys.path.append(str(HERE / 'src' / '..' / 'src'))\nimport helper",
    "computed": ADD_SRC + "helper = importlib.import_module('hel' + 'per')",
    "through another module": ADD_SRC + "from kit.tools import helper",
    "by path": BY_PATH,
    "by loader": "from importlib.machinery import SourceFileLoader\n"
    "loader = SourceFileLoader('helper', str(HERE / 'src/helper.py'))\n"
    "from types import ModuleType\n"
    "helper = ModuleType('helper')\n"
    "loader.exec_module(helper)",
}


@pytest.fixture(autouse=True)
def _restore_path(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))


def write_task(folder, imports, version="reviewed"):
    modules = {"src/helper.py": f"VERSION = {version!r}", "src/kit/tools.py": "import helper"}
    return write(folder, {"task.py": HEAD + imports + TAIL} | modules)


def plant_bytecode(tmp_path, target):
    """Write unreviewed bytecode to `target`, in the form that Python loads without comparing it with the source."""
    source = write(tmp_path / "elsewhere", {"helper.py": "VERSION = 'never reviewed'"}) / "helper.py"
    py_compile.compile(source, target, invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH)


def run_approved(task):
    return load_array_task(task, approved_sha256=digest(task)).module.train()


@pytest.mark.parametrize("imports", IMPORTS.values(), ids=IMPORTS)
def test_cached_bytecode_does_not_replace_a_covered_module(tmp_path, imports):
    task = write_task(tmp_path / "project", imports)
    plant_bytecode(tmp_path, importlib.util.cache_from_source(task / "src/helper.py"))
    assert run_approved(task) == "reviewed"


@pytest.mark.parametrize("imports", IMPORTS.values(), ids=IMPORTS)
def test_two_tasks_each_get_their_own_module_of_one_name(tmp_path, imports):
    for name in ("old", "new"):
        task = write_task(tmp_path / name, imports, name)
        assert run_approved(task) == name


@pytest.mark.parametrize("imports", IMPORTS.values(), ids=IMPORTS)
def test_a_task_that_is_one_file_cannot_import_from_a_subfolder(tmp_path, imports):
    with pytest.raises(TaskError, match="name the folder"):
        run_approved(write_task(tmp_path, imports) / "task.py")


@pytest.mark.parametrize("entry", ["compiled", "not-a-name", "bundle.zip", "linked"])
def test_imports_outside_the_digest_are_refused(tmp_path, entry):
    # The digest covers only .py files in folders whose names are Python identifiers. It leaves out bytecode, archives
    # and symbolic links to folders.
    imports = f"sys.path.insert(0, str(HERE / {entry!r}))\nimport helper"
    task = write(tmp_path / "project", {"task.py": HEAD + imports + TAIL, "not-a-name/helper.py": "VERSION = 1"})
    plant_bytecode(tmp_path, task / "compiled/helper.pyc")
    (task / "linked").symlink_to(tmp_path / "elsewhere")
    with ZipFile(task / "bundle.zip", "w") as bundle:
        bundle.writestr("helper.py", "VERSION = 1")
    with pytest.raises(TaskError, match="digest covers"):
        run_approved(task)


def test_the_folder_cannot_be_imported_as_a_package_from_above(tmp_path):
    task = write_task(tmp_path / "project", "sys.path.insert(0, str(HERE.parent))\nfrom project.src import helper")
    with pytest.raises(TaskError, match="digest covers"):
        run_approved(task)


def test_task_files_do_not_shadow_libraries_for_other_code(tmp_path, monkeypatch):
    task = write_task(tmp_path / "project", IMPORTS["inserted"])
    plant_bytecode(tmp_path, task / "src/colorsys.pyc")  # named like a module of the standard library
    run_approved(task)
    monkeypatch.delitem(sys.modules, "colorsys", raising=False)
    assert hasattr(importlib.import_module("colorsys"), "rgb_to_hsv")


def test_single_file_may_import_subfolders_if_no_digest_is_required(tmp_path):
    assert load_array_task(write_task(tmp_path, BY_PATH) / "task.py").module.train() == "reviewed"
