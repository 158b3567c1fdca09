"""`make terraform` (infra/check.py) on a small tree: a folder that cannot be checked never counts as passed."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.infra.terraform import INFRA

needs_tools = pytest.mark.skipif(
    not (shutil.which("terraform") and shutil.which("tflint")), reason="terraform or tflint is not installed"
)
MODULE = """terraform {
  required_version = ">= 1.11"
}

variable "n" {
  type    = number
  default = 1
}

output "n" {
  value = var.n
}
"""
TEST = """run "n" {
  command = plan
  assert {
    condition     = output.n == 1
    error_message = "Expected 1."
  }
}
"""
NEEDS_PROVIDER = """terraform {
  required_version = ">= 1.11"
  required_providers {
    time = {
      source  = "hashicorp/time"
      version = ">= 0.13"
    }
  }
}
"""


def check(root: Path, files: dict[str, str], **environment: str) -> subprocess.CompletedProcess[str]:
    """Run check.py offline on a valid module `a`, after adding or replacing `files`."""
    for name, text in ({"a/main.tf": MODULE, "a/tests/a.tftest.hcl": TEST} | files).items():
        (root / "infra" / name).parent.mkdir(parents=True, exist_ok=True)
        (root / "infra" / name).write_text(text)
    (root / "no-plugins").mkdir()
    offline = {"FEDBUCKET_TF_PLUGINS": str(root / "no-plugins"), "TF_CLI_CONFIG_FILE": os.devnull}
    command = [sys.executable, shutil.copy(INFRA / "check.py", root / "infra")]
    return subprocess.run(command, env=os.environ | offline | environment, capture_output=True, text=True, check=False)


@pytest.mark.sampled(cases=1)
@needs_tools
@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("files", "status", "listed"),
    [
        # TEST expects n = 1, so it would fail if this file were used.
        ({"a/terraform.tfvars": "n = 2\n"}, 0, "passed: a: valid, 1 tests"),
        ({"a/tests/a.tftest.hcl": TEST.replace("== 1", "== 2")}, 1, "FAILED:\n  a\n"),
        ({"a/tests/a.tftest.hcl": ""}, 1, "FAILED:\n  a\n"),
        ({"a/main.tf": MODULE.replace("type    =", "type =")}, 1, "FAILED:\n  fmt\n"),
        ({"a/unused.tf": "locals {\n  unused = 1\n}\n"}, 1, "FAILED:\n  a (tflint)\n"),
        ({"b/main.tf": MODULE.replace("var.n", "var.n + local.missing")}, 1, "FAILED:\n  b\n"),
        ({"b/main.tf": NEEDS_PROVIDER}, 2, "NOT CHECKED:\n  b\n"),
    ],
    ids=["local tfvars are ignored", "failing test", "no test runs", "format", "lint", "invalid", "missing provider"],
)
def test_the_exit_status_and_the_summary_name_each_problem(tmp_path, files, status, listed):
    process = check(tmp_path, files)
    assert process.returncode == status, process.stdout
    assert listed in process.stdout
    assert not list(tmp_path.rglob(".terraform*"))


def test_folders_are_not_checked_without_terraform(tmp_path):
    process = check(tmp_path, {"b/main.tf": MODULE}, PATH=str(tmp_path))
    assert process.returncode == 2
    assert "NOT CHECKED:\n  a\n  b\n" in process.stdout
