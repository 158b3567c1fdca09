"""Run checkov in a separate environment, because its many pinned dependencies conflict with ours."""

import json
import re
import subprocess
import venv
from pathlib import Path

import pytest

from tests.infra.terraform import INFRA

CHECKOV = "checkov==3.3.30"


@pytest.fixture(scope="module")
def checkov(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = tmp_path_factory.mktemp("checkov")
    venv.create(home, with_pip=True)
    command = [home / "bin" / "python", "-m", "pip", "install", "-q", "--disable-pip-version-check", CHECKOV]
    subprocess.run(command, check=True, timeout=600)
    return home / "bin" / "checkov"


@pytest.mark.slow
def test_checkov_passes_and_every_skip_is_justified(checkov: Path):
    command = [checkov, "-d", INFRA, "--framework", "terraform", "-o", "json", "--skip-download"]
    process = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    report = json.loads(process.stdout)
    failures = [f"{check['check_id']} {check['resource']}" for check in report["results"]["failed_checks"]]
    assert failures == []
    assert report["summary"]["parsing_errors"] == 0
    assert report["summary"]["resource_count"] > 100
    skipped = {check["check_id"] for check in report["results"]["skipped_checks"]}
    justified = set()
    for path in INFRA.rglob("*.tf"):
        for skip_comment in re.findall(r"checkov:skip=(.*)", path.read_text()):
            check_id, reason = skip_comment.split(": ", 1)
            assert len(reason) > 20, f"{path}: {check_id}"
            justified.add(check_id)
    assert skipped == justified
