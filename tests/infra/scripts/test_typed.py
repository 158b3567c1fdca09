"""Every command of the clouds' tools, in documents, scripts and modules, parsed by the tool itself: `make typed`."""

import json
import os
import re
import shlex
import shutil
import subprocess
from functools import cache
from pathlib import Path

import pytest

from tests.infra.scripts.typed import ROOT, SCRIPTS, Command, commands

pytestmark = pytest.mark.slow

AZURE = ROOT / ".cache" / "azure-cli" / "bin"
# A text may name a command without its arguments; then it may lack some, and no other thing may be wrong.
LACKING = re.compile(r"required|must be specified|expected one argument", re.IGNORECASE)

PLACEHOLDER = "'x' is not a valid value"  # x stands for what the shell puts in


def typed(tool: str) -> list[Command]:
    found = [command for command in commands() if command.words[0] == tool]
    assert len(found) > 10, f"the commands of {tool} are not found any more"
    return found


def unsound(found: list[Command], errors: list[str]) -> list[str]:
    pairs = zip(found, ("" if PLACEHOLDER in error else error for error in errors), strict=True)
    wrong = [(each, error) for each, error in pairs if error and (each.whole or not LACKING.search(error))]
    return [f"{each.where}: {shlex.join(each.words)}: {error}" for each, error in wrong]


@pytest.mark.skipif(shutil.which("gcloud") is None, reason="gcloud is not installed")
def test_gcloud_takes_every_command_of_its_own(tmp_path: Path) -> None:
    found = typed("gcloud")
    asked = {shlex.join(command.words): number for number, command in enumerate(found)}  # gcloud answers each text once
    file = tmp_path / "commands.json"
    file.write_text(json.dumps([{"command_string": text, "id": str(number)} for text, number in asked.items()]))
    command = ["gcloud", "meta", "lint-gcloud-commands", f"--commands-file={file}"]
    environment = os.environ | {"CLOUDSDK_CONFIG": str(tmp_path), "CLOUDSDK_CORE_DISABLE_USAGE_REPORTING": "1"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    errors = [each["error_message"] or "" for each in json.loads(done.stdout)]
    assert unsound([found[number] for number in asked.values()], errors) == []


@pytest.mark.skipif(not (AZURE / "az").exists(), reason="the Azure CLI is not installed: make typed")
def test_az_takes_every_command_of_its_own(tmp_path: Path) -> None:
    found = typed("az")
    environment = os.environ | {"AZURE_CONFIG_DIR": str(tmp_path), "AZURE_CORE_COLLECT_TELEMETRY": "no"}
    command = [AZURE / "python", Path(__file__).with_name("azure_cli.py")]
    words = json.dumps([each.words[1:] for each in found])
    done = subprocess.run(command, input=words, env=environment, capture_output=True, text=True, check=True)
    assert unsound(found, json.loads(done.stdout)) == []


@cache
def options_of(command: str) -> frozenset[str]:
    """Return the options that `terraform COMMAND -help` names."""
    done = subprocess.run(["terraform", command, "-help"], capture_output=True, text=True, check=False)
    assert f"terraform [global options] {command}" in done.stdout, f"terraform has no command {command!r}"
    return frozenset(re.findall(r"^\s+(-[a-z-]+)", done.stdout, re.MULTILINE))


@pytest.mark.skipif(shutil.which("terraform") is None, reason="terraform is not installed")
def test_terraform_takes_every_command_of_its_own() -> None:
    for each in typed("terraform"):
        command, *arguments = [word for word in each.words[1:] if not word.startswith("-chdir=")]
        options = {word.partition("=")[0] for word in arguments if word.startswith("-")}
        applies = command in ("apply", "destroy")  # these also take the planning options
        assert options <= (options_of("apply") | options_of("plan") if applies else options_of(command)), each


@pytest.mark.skipif(not (AZURE / "shellcheck").exists(), reason="shellcheck is not installed: make typed")
def test_shellcheck_finds_nothing_in_the_scripts() -> None:
    done = subprocess.run(
        [AZURE / "shellcheck", "-x", "--severity=warning", *SCRIPTS],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout == ""
