"""Helpers that parse the HCL files of `infra/` and run Terraform."""

import json
import os
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import hcl2

INFRA = Path(__file__).parents[2] / "infra"
MODULES = sorted(path for path in (INFRA / "modules").iterdir() if path.is_dir())
EXAMPLES = sorted(path.parent for path in INFRA.glob("examples/*/main.tf"))


def relative_name(path: Path) -> str:
    return path.relative_to(INFRA).as_posix()


def blocks(folder: Path, kind: str) -> dict[str, dict[str, Any]]:
    """Return the blocks of a kind (`variable`, `output`, `resource`) in a folder's .tf files.

    A block's key is its labels joined with dots, such as "azapi_resource.app".
    """
    bodies: dict[str, dict[str, Any]] = {}
    for path in sorted(folder.glob("*.tf")):
        for block in _parse_hcl(path).get(kind, []):
            labels = []
            body = block
            # hcl2 wraps a block's body in one dictionary per label.
            while "__is_block__" not in body:
                ((label, body),) = body.items()
                labels.append(label.strip('"'))
            bodies[".".join(labels)] = body
    return bodies


@cache
def _parse_hcl(path: Path) -> dict[str, Any]:
    return hcl2.loads(path.read_text(encoding="utf-8"))


def text_of(value: Any) -> str:
    """Return a string literal without its quotes, anything else as an expression."""
    text = str(value)
    if text.startswith('"'):
        return json.loads(text)
    return text.removeprefix("${").removesuffix("}")


def apply(module: Path, folder: Path, variables: dict[str, Any]) -> dict[str, Any]:
    """Apply a module that has no provider, in `folder`, and return its outputs."""
    target = folder / module.name
    shutil.copytree(module, target, ignore=shutil.ignore_patterns("tests", ".terraform*"))
    (target / "test.auto.tfvars.json").write_text(json.dumps(variables), encoding="utf-8")
    _run(target, "init", "-backend=false", "-input=false")
    _run(target, "apply", "-auto-approve", "-input=false")
    outputs: dict[str, Any] = json.loads(_run(target, "output", "-json"))
    return {name: output["value"] for name, output in outputs.items()}


def _run(folder: Path, *arguments: str) -> str:
    # Ignore the user's configuration, so that a local plug-in cache or mirror cannot affect the result.
    environment = os.environ | {"TF_CLI_CONFIG_FILE": os.devnull, "CHECKPOINT_DISABLE": "1", "TF_IN_AUTOMATION": "1"}
    command = ["terraform", *arguments]
    if arguments[0] != "output":
        command.append("-no-color")
    process = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=120, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout
