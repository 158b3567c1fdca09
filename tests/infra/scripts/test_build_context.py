"""Keys and training data in a checkout stay out of image builds and out of git."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
PACKAGES = ("aggregator", "azure_function", "fedbucket", "gcp_function")
OTHER_INPUTS = (".dockerignore", "Dockerfile", "LICENSE", "README.md", "constraints.txt", "pyproject.toml")
TASKS = (
    "task.py",
    "requirements.txt",
    "tasks/skin/task.py",
    "tasks/skin/requirements.txt",
    "cloud/requirements.txt",
    "cloud/tasks/notes_0a1b2c3d.py",
    "cloud/tasks/skin_0a1b2c3d/requirements.txt",
)
PRIVATE = (
    "fedbucket.key",
    "rows.csv",
    "client.toml",
    "example/data/hospital-a.csv",
    "example/notes.py",
    "infra/examples/client-gcp/terraform.tfstate",
    "cloud/client.toml",
    "cloud/terraform.tfstate",
    "cloud/libraries/numpy/core.py",
    "tasks/skin/rows.csv",
    "fedbucket/own.key",
    "fedbucket/client.toml",
    "fedbucket/tables/patients.xlsx",
    "gcp_function/client/service-account.json",
    "gcp_function/client/export",
)


def git(*arguments: str) -> list[str]:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()


@pytest.mark.slow
@pytest.mark.lengthy
@pytest.mark.skipif(shutil.which("gcloud") is None, reason="gcloud is not installed")
def test_gcloud_uploads_exactly_the_build_inputs(tmp_path):
    """If this fails for a new kind of package data, add it to .gcloudignore."""
    checkout = tmp_path / "checkout"
    tracked = git("ls-files", *PACKAGES)
    needed = {*OTHER_INPUTS, *TASKS, *(name for name in tracked if (ROOT / name).is_file())}
    for name in (*needed, *PRIVATE):
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).touch()
    # Links to folders, such as fedbucket/aggregator, must not add any file to the upload.
    for link in (name for name in tracked if (ROOT / name).is_symlink()):
        (checkout / link).parent.mkdir(parents=True, exist_ok=True)
        (checkout / link).symlink_to((ROOT / link).readlink())
    shutil.copy(ROOT / ".gcloudignore", checkout)
    offline = {
        "CLOUDSDK_CONFIG": str(tmp_path / "config"),
        "CLOUDSDK_CORE_CHECK_GCE_METADATA": "false",
        "CLOUDSDK_CORE_DISABLE_USAGE_REPORTING": "true",
        "CLOUDSDK_COMPONENT_MANAGER_DISABLE_UPDATE_CHECK": "true",
    }
    command = ["gcloud", "meta", "list-files-for-upload"]
    process = subprocess.run(
        command, cwd=checkout, env=os.environ | offline, capture_output=True, text=True, check=True
    )
    assert set(process.stdout.splitlines()) == needed


def test_git_ignores_private_keys():
    keys = ["fedbucket.key", "infra/examples/client-gcp/own.key", "credentials.pem"]
    assert git("check-ignore", *keys) == keys
