"""One party's Terraform root: a folder that fedbucket writes and keeps up to date, and that Terraform applies.

    cloud/main.tf, modules/             copies of infra/, replaced on every update
    cloud/fedbucket.auto.tfvars.json    the variables
    cloud/cards/                        the other parties' Terraform cards
    cloud/dist/                         the functions' package
    cloud/fedbucket.json                the `Record`

Other files, such as a backend.tf or an override.tf, are the user's and are never touched.

A *Terraform card* lists one party's cloud identities and buckets, which another party needs in order to grant access.
"""

import json
import re
import shutil
import subprocess
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from fedbucket.deployment.cloud.prerequisites import require_azure_cli, require_terraform
from fedbucket.files import replacing
from fedbucket.protocol import shell, system
from fedbucket.protocol.documents import Document
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.file_names import list_matching
from fedbucket.protocol.settings import Count
from fedbucket.protocol.settings.fields import ConsortiumName

Cloud = Literal["gcp", "azure"]
Side = Literal["parent", "client"]

FOLDER = "cloud"
_INFRA = Path(__file__).with_name("terraform")
if not _INFRA.is_dir():  # a checkout, rather than an installed package
    _INFRA = Path(__file__).parents[3] / "infra"
_RECORD = "fedbucket.json"
_VARIABLES = "fedbucket.auto.tfvars.json"
_BACKEND_BLOCK = r'\bbackend\s+"'  # as in: backend "gcs" {
_CLOUD_BLOCK = r"\bcloud\s*\{"  # as in: cloud {
_BACKEND = re.compile(f"{_BACKEND_BLOCK}|{_CLOUD_BLOCK}")  # either moves Terraform's state out of terraform.tfstate
_STORAGE_RESOURCE_TYPES = ("google_storage_bucket", "azurerm_storage_account")
_OPERATORS = "azurerm_role_assignment.operators"
_HEADING = "# Written by fedbucket, which replaces this file. Put your own changes into override.tf.\n"
_FILES_OUTPUTS = """
locals {
  root_files = {
    inputs = { for name in setunion(fileset(path.module, "{fedbucket.json,fedbucket.auto.tfvars.json,client.toml,requirements.txt}"), fileset(path.module, "cards/*.json"), fileset(path.module, "tasks/**")) : name => filebase64("${path.module}/${name}") }
    own    = setsubtract(fileset(path.module, "*.{tf,tf.json,tfvars,tfvars.json}"), ["main.tf", "backend.tf", "fedbucket.auto.tfvars.json"])
  }
}

# Terraform saves every output that the plan knows, even if the apply fails. This id is known only after all else.
resource "terraform_data" "completed" {
  triggers_replace = sensitive(jsonencode(merge(local.root_files, { operators = OPERATORS })))
  depends_on       = [RESOURCES]
}

output "completed_files" {
  description = "`root_files` and the operators as of the last apply that succeeded, in JSON."
  sensitive   = true # only to keep them out of plans
  value       = terraform_data.completed.id == "" ? "" : terraform_data.completed.triggers_replace
}

output "records_completion" {
  description = "Distinguishes a first apply that failed from an apply before fedbucket 0.7.0."
  value       = true
}

output "root_files" {
  description = "The inputs that fedbucket wrote, and the names of your own files. Another folder is recovered from them."
  sensitive   = true # only to keep them out of plans
  value       = local.root_files
}
"""  # noqa: E501 - as `terraform fmt` lays it out


class Record(Document):
    """`fedbucket.json`: the cloud, side and consortium for which a root was written.

    Attributes:
        examples: the number of examples that a client declares on its card.
        bucket: the parent bucket of a parent's root, once it is applied.
    """

    cloud: Cloud
    side: Side
    consortium: ConsortiumName
    examples: Count | None = None
    bucket: str | None = None


@dataclass(frozen=True)
class Root:
    """The folder of a Terraform root, which need not exist."""

    folder: Path
    _checked_tools: set[str] = field(default_factory=set, init=False, repr=False, compare=False)

    def read_record(self, side: Side) -> Record | None:
        """Return the root's record; None if fedbucket has not written a root for `side` in this folder."""
        path = self.folder / _RECORD
        if not path.exists():
            return None
        record = Record.from_bytes(path.read_bytes(), str(path))
        return record if record.side == side else None

    def is_in_azure(self) -> bool:
        """Return whether the root was written for Azure."""
        record = self.read_record("parent") or self.read_record("client")
        return record is not None and record.cloud == "azure"

    def check_fits(self, record: Record) -> None:
        """Raise SettingsError if the folder holds anything but a root for the same cloud, side and consortium."""
        existing = self.read_record(record.side)
        # The user may add backend.tf and override.tf to a root, so these two do not indicate another configuration.
        other_files = {path.name for path in list_matching(self.folder, "*.tf*")} - {"backend.tf", "override.tf"}
        if existing is None:
            if other_files or (self.folder / _RECORD).exists():
                problem = "holds another Terraform configuration: work in an empty folder"
                raise SettingsError(str(self.folder), [problem])
        elif (existing.cloud, existing.consortium) != (record.cloud, record.consortium):
            problem = (
                f"is the deployment for {existing.consortium} in {existing.cloud}, not for {record.consortium} in "
                f"{record.cloud}. A generated root serves one consortium; for several, call the Terraform modules "
                "yourself. Nothing was changed"
            )
            raise SettingsError(str(self.folder), [problem])

    def read_variables(self) -> dict[str, Any]:
        """Return the variables that were written; empty for a new root."""
        return _read_json(self.folder / _VARIABLES) or {}

    def write(self, record: Record, variables: Mapping[str, Any]) -> None:
        """Write the configuration with this version's modules, and the variables."""
        self.write_record(record)  # written first, so that `check_fits` accepts the folder even after an interruption
        self.write_configuration(record)
        _write_json(self.folder / _VARIABLES, variables)

    def write_configuration(self, record: Record) -> None:
        """Write main.tf and this version's modules."""
        example = _INFRA / "examples" / f"{record.side}-{record.cloud}" / "main.tf"
        if not example.is_file():
            problem = "lacks the Terraform modules: install fedbucket from a wheel, or a whole checkout"
            raise SettingsError(str(_INFRA), [problem])
        shutil.rmtree(self.folder / "modules", ignore_errors=True)
        for source in [*list_matching(_INFRA, "modules/*/*.tf"), *list_matching(_INFRA, "modules/*/*.sh")]:
            _write_text(self.folder / source.relative_to(_INFRA), source.read_text(encoding="utf-8"))
        # main.tf is the example with another first line, and with the paths of the copied modules.
        _first_line, _, body = example.read_text(encoding="utf-8").partition("\n")
        body = body.replace('"../../modules/', '"./modules/')
        _write_text(self.folder / "main.tf", _HEADING + body + _format_files_outputs(body))

    def write_record(self, record: Record) -> None:
        """Write fedbucket.json."""
        _write_text(self.folder / _RECORD, record.to_bytes().decode())

    def read_card(self, name: str) -> dict[str, Any] | None:
        """Return another party's Terraform card; None if the root has none of that name."""
        return _read_json(self._card_path(name))

    def read_cards(self) -> dict[str, dict[str, Any]]:
        """Return the Terraform cards of all other parties, by name."""
        return {path.stem: _read_json(path) or {} for path in list_matching(self.folder, "cards/*.json")}

    def write_card(self, name: str, card: Mapping[str, Any]) -> None:
        """Add or replace another party's Terraform card. The next apply grants its permissions."""
        _write_json(self._card_path(name), card)

    def delete_card(self, name: str) -> None:
        """Delete another party's Terraform card, if there is one. The next apply revokes its permissions."""
        self._card_path(name).unlink(missing_ok=True)

    def list_commands(self) -> list[str]:
        """Return the commands that apply the root, for a person to type."""
        return [shell.join(self._command(step)) for step in ("init", "apply")]

    def apply(self, *, auto_approve: bool, after_init: Callable[[], None] = lambda: None) -> None:
        """Run `terraform init` and `apply` in the terminal; raises SettingsError if either fails or is cancelled.

        Args:
            after_init: called between the two, when the outputs of the last apply can be read.
        """
        system.refuse_on_windows("Applying a Terraform root")  # the modules run shell scripts
        if self.is_in_azure():
            require_azure_cli()
        self._run("init")
        after_init()
        options = ["-auto-approve"] if auto_approve else []
        self._run("apply", *options)

    def read_outputs(self, *names: str) -> list[Any]:
        """Return these outputs of the last apply; raises SettingsError if it failed, or if one is missing."""
        outputs = self.read_all_outputs()
        if has_apply_failed(outputs) or any(name not in outputs for name in names):
            raise self.not_applied()
        return [outputs[name]["value"] for name in names]

    def keep_operators(self) -> None:
        """Add the operators of the last apply to the variables, so that they keep access if another person applies.

        Operators are the people with access to the party's storage in Azure. By default, whoever applies is one.
        """
        if "operators" in self.read_variables():  # only a root for Azure has this variable
            output = self.read_all_outputs().get("operators", {})
            self.add_operators(output.get("value", ()))

    def add_operators(self, operators: Collection[str]) -> None:
        """Add operators to the variables, unless they are listed."""
        variables = self.read_variables()
        extended = with_operators(variables, operators)
        if extended != variables:
            _write_json(self.folder / _VARIABLES, extended)

    def has_backend(self) -> bool:
        """Return whether Terraform's state is kept outside this folder."""
        return any(_BACKEND.search(path.read_text(encoding="utf-8")) for path in list_matching(self.folder, "*.tf"))

    def connect_backend(self, *, may_ask: bool) -> None:
        """Run `terraform init`, after which the outputs can be read; raises SettingsError."""
        options = [] if may_ask else ["-input=false"]
        self._run("init", *options, capture=not may_ask)

    def may_hold_storage(self) -> bool:
        """Return whether Terraform's state may have a bucket or storage account. False means that it has none."""
        has_backend = self.has_backend()
        state = _read_json(self.folder / "terraform.tfstate") or {}
        try:
            # Outputs prove no storage, because a failed apply saves some too.
            if has_backend or (not state and self.read_all_outputs()):
                state = json.loads(self._run("state", "pull", capture=True) or "{}")
        except SettingsError:  # Terraform is not installed, or the backend is not initialised
            if has_backend:
                return True  # the remote state is unknown, so assume that it has storage
        # Terraform owns a "managed" resource. The other mode, "data", only looks up an existing one.
        resources = state.get("resources", ())
        return any(
            resource["mode"] == "managed" and resource["type"] in _STORAGE_RESOURCE_TYPES for resource in resources
        )

    def not_applied(self) -> SettingsError:
        """Return the error for outputs that are missing or out of date."""
        return SettingsError(str(self.folder), [f"is not applied yet: run `{' && '.join(self.list_commands())}`"])

    def read_all_outputs(self) -> dict[str, Any]:
        """Return the outputs of the last apply, each with its "value"; empty if there was none.

        `terraform import` stores null for every value that it cannot know. Such outputs are left out, except
        `completed_files`, for `is_completion_lost`.
        """
        outputs = json.loads(self._run("output", "-json", capture=True))
        unknown = {name for name, output in outputs.items() if output["value"] is None} - {"completed_files"}
        return {name: output for name, output in outputs.items() if name not in unknown}

    def _card_path(self, name: str) -> Path:
        return self.folder / "cards" / f"{name}.json"

    def _command(self, *arguments: str) -> list[str]:
        return ["terraform", f"-chdir={self.folder}", *arguments]

    def _run(self, *arguments: str, capture: bool = False) -> str:
        command = self._command(*arguments)
        if not self._checked_tools:
            require_terraform()
            self._checked_tools.add("terraform")
        process = subprocess.run(command, stdout=subprocess.PIPE if capture else None, encoding="utf-8", check=False)
        if process.returncode:
            raise SettingsError(shell.join(command), ["failed or was cancelled: fix the error above, and rerun"])
        return process.stdout or ""


def is_completion_lost(outputs: Mapping[str, Any]) -> bool:
    """Return whether an import after a failed apply has erased the state's record of the last successful apply."""
    return "completed_files" in outputs and outputs["completed_files"]["value"] is None


def has_apply_failed(outputs: Mapping[str, Any]) -> bool:
    """Return whether the state's outputs show that its latest inputs were never applied completely."""
    if "completed_files" not in outputs:
        return "records_completion" in outputs
    if is_completion_lost(outputs):
        return True
    completed = json.loads(outputs["completed_files"]["value"])
    return bool(completed["inputs"] != outputs["root_files"]["value"]["inputs"])


def with_operators(variables: Mapping[str, Any], operators: Collection[str]) -> dict[str, Any]:
    """Return the variables with these operators added. Only a root for Azure has any."""
    configured = set(variables.get("operators") or ())
    if "operators" not in variables or configured.issuperset(operators):
        return dict(variables)
    # Once operators are listed, whoever applies is added only if `applier_is_operator` is set.
    return {**variables, "operators": sorted(configured.union(operators)), "applier_is_operator": True}


def format_json(content: Mapping[str, Any]) -> str:
    """Return the text of a root's JSON file."""
    return json.dumps(content, indent=2, sort_keys=True) + "\n"


def _format_files_outputs(configuration: str) -> str:
    """Return the blocks that store a root's inputs in the state, for a main.tf with this configuration."""
    addresses = [f"module.{name}" for name in re.findall(r'(?m)^module "(\w+)"', configuration)]
    addresses += [f"{kind}.{name}" for kind, name in re.findall(r'(?m)^resource "(\w+)" "(\w+)"', configuration)]
    operators = f"keys({_OPERATORS})" if _OPERATORS in addresses else "[]"
    return _FILES_OUTPUTS.replace("RESOURCES", ", ".join(addresses)).replace("OPERATORS", operators)


def _read_json(path: Path) -> dict[str, Any] | None:
    try:
        content = json.loads(path.read_bytes())
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise SettingsError(str(path), [f"expected JSON: {error}"]) from error
    if not isinstance(content, dict):
        raise SettingsError(str(path), ["expected a JSON object"])
    return content


def _write_json(path: Path, content: Mapping[str, Any]) -> None:
    _write_text(path, format_json(content))


def _write_text(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as file:
        file.write_bytes(text.encode())
