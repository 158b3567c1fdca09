"""Packaging reports a task's requirements if pip could not install them with the cloud functions' pinned libraries."""

import re
from zipfile import ZipFile

import pytest

from fedbucket.deployment.cloud.member_package import add_tasks, build_package
from fedbucket.deployment.cloud.requirements import PYTHONS, find_conflicts
from fedbucket.protocol.errors import TaskError
from tests.support.checkout import ROOT
from tests.support.studies.member_folders import run, text

TASK = "import torch\ndef model():\n    return torch.nn.Linear(2, 2)\ndef data(source, split):\n    return []\n"
FEDERATION = """name = "pins"
rounds = 1
round = { quorum = 1, deadline = "1h" }
train = { learning_rate = 0.1 }
privacy = { mechanism = "none" }
client = [{ id = "north", examples = 10 }]
"""


def conflicts(folder, *contents, cloud="gcp"):
    """Write one requirements file per text in `contents`, and return their conflicts with the pins and each other."""
    (folder / "pins.txt").write_text("numpy==2.4.6\ntorch==2.13.0\ntyping-extensions==4.16.0\n")
    files = []
    for number, content in enumerate(contents):
        file = folder / f"{number}.txt"
        file.write_text(content)
        files.append(file)
    return find_conflicts(cloud, folder / "pins.txt", files)


def write_task(folder, requirements, encoding="utf-8"):
    folder.mkdir()
    (folder / "task.py").write_text(TASK)
    (folder / "requirements.txt").write_text(requirements, encoding=encoding)
    return folder


@pytest.mark.parametrize(
    "line",
    [
        "numpy==2.2.6",
        "NumPy < 2  # for old code",
        "numpy~=2.2.0",
        "numpy==1.*",
        "numpy!=2.4.6",
        "numpy\\\n>=3",
        "typing_extensions==4.0",
        "torch[opt-einsum]==2.8.0+cpu",
        "numpy<2; sys_platform == 'linux'",
        "numpy @ https://example.org/numpy.whl",
        # einops is not pinned. The remaining lines fail by their form: a local file, a hash, or conda's syntax.
        "einops @ file:///opt/conda/einops",
        "einops==0.8.1 --hash=sha256:00",
        "-r base.txt",
        "-e .",
        "./wheels/own.whl",
        "einops=0.8.1=pypi_0",
    ],
)
def test_error_names_the_uninstallable_requirement(tmp_path, line):
    assert len(conflicts(tmp_path, f"pandas\n{line}\n")) == 1


@pytest.mark.parametrize(
    "line",
    [
        "numpy",
        "numpy>=1.26,<3",
        "numpy==2.4.*",
        "torch==2.13.0+cpu",
        "einops==0.7",
        "# numpy==1",
        "numpy<2; sys_platform == 'win32'",
        "--extra-index-url https://example.org/simple",
        "git+https://example.org/own.git#egg=own",
    ],
)
def test_compatible_requirement_is_accepted(tmp_path, line):
    assert conflicts(tmp_path, line) == []


def test_markers_use_each_clouds_python_version(tmp_path):
    for cloud, python in PYTHONS.items():
        assert len(conflicts(tmp_path, f"numpy<2; python_version == '{python}'", cloud=cloud)) == 1
        assert conflicts(tmp_path, f"numpy<2; python_version < '{python}'", cloud=cloud) == []
        module = (ROOT / f"infra/modules/functions-{cloud}/main.tf").read_text()
        major, minor = python.split(".")
        assert re.search(rf"runtime .*{major}\.?{minor}", module)


@pytest.mark.parametrize(
    ("first", "second", "count"), [("==0.7", "==0.8", 1), ("<0.8", ">=0.8", 1), (">0.7", "<0.8", 0), ("<1", "<2", 0)]
)
def test_two_tasks_may_conflict_with_each_other(tmp_path, first, second, count):
    assert len(conflicts(tmp_path, f"einops{first}", f"einops{second}")) == count


@pytest.mark.parametrize("cloud", PYTHONS)
def test_package_names_both_versions_and_writes_nothing(tmp_path, cloud):
    task = write_task(tmp_path / "project", "numpy==1.0\ntorch==1.0\n")
    result = run("package", cloud, "--task", task, "--out", tmp_path / "dist")
    assert result.exit_code == 1
    assert re.findall(r"requires (\w+)==1.0, but fedbucket pins \1==\d", text(result)) == ["numpy", "torch"]
    assert not (tmp_path / "dist").exists()


def test_requirements_in_utf_16_are_packaged_as_text_that_pip_reads(tmp_path):
    task = write_task(tmp_path / "project", "einops==0.8.1\n", "utf-16")
    assert run("package", "gcp", "--task", task, "--out", tmp_path).exit_code == 0
    with ZipFile(tmp_path / "gcp-client.zip") as package:
        assert package.read("requirements.txt").decode().split()[-1] == "einops==0.8.1"


def test_job_requirements_use_the_image_constraints(tmp_path):
    """A job's container image is built with the constraints.txt that lies beside the folder `cloud`."""
    (tmp_path / "constraints.txt").write_text("pandas==3.0\n")
    add_tasks(tmp_path / "cloud", [write_task(tmp_path / "project", "pandas==2.0\n")], None)
    build_package(tmp_path / "cloud", "gcp", libraries=None, announce=print)  # without a job, there is no conflict
    with pytest.raises(TaskError, match=r"pins pandas==3\.0"):
        build_package(tmp_path / "cloud", "gcp", libraries=None, announce=print, has_job=True)


@pytest.mark.lengthy
@pytest.mark.parametrize(("requirements", "is_warned"), [("numpy==1.0\n", True), ("numpy\n", False)])
def test_start_warns_the_parent(tmp_path, requirements, is_warned):
    (tmp_path / "federation.toml").write_text(FEDERATION)
    (tmp_path / "bucket").mkdir()
    task = write_task(tmp_path / "project", requirements)
    result = run("start", tmp_path / "federation.toml", "--parent", (tmp_path / "bucket").as_uri(), "--task", task)
    assert result.exit_code == 0, result.output
    has_warning = "requires numpy==1.0" in text(result)
    assert has_warning == is_warned
