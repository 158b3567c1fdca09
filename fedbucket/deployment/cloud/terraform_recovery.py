"""Keep a new or outdated root from undoing what was applied from another folder with the same backend.

Every apply stores the root's inputs in Terraform's state, as the output `root_files`. A folder's *baseline* is the
version of each input that it last shared with the state. It tells a change in this folder from a change elsewhere.
All contents are Base64 text, and None stands for a missing file.

Terraform saves `root_files` even if the apply fails, so `completed_files` is preferred. Until that output exists, a
folder recognises its own failed apply by its *attempts*: the digests of the inputs that it was about to apply.
A `terraform import` after a failed apply erases `completed_files`. Nothing is then recovered until an apply succeeds.
"""

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from fedbucket.deployment.cloud.terraform_root import Record, Root, format_json, is_completion_lost, with_operators
from fedbucket.files import replacing
from fedbucket.protocol.consortium.records import read_members
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.stores import open_store

_BASELINE = ".terraform/fedbucket-baseline.json"  # with Terraform's cache, because it must not travel to other folders
_ATTEMPTS = ".terraform/fedbucket-attempts.json"
_GRANTEES = ".terraform/fedbucket-grantees.json"  # the parties that may have access, until an apply succeeds
_RECORD = "fedbucket.json"
_VARIABLES = "fedbucket.auto.tfvars.json"
_SETTINGS = "client.toml"
_REQUIRED_INPUTS = (_VARIABLES, _SETTINGS)  # any other input may be deleted on purpose
_PART = r"[^./\\:][^/\\:]*"  # of a path that cannot leave the root
_INPUT = re.compile(rf"fedbucket\.auto\.tfvars\.json|client\.toml|requirements\.txt|(cards|tasks)(/{_PART})+")
_OWN_FILE = "seen"  # the baseline's entry for one of the user's files, whose content is not in the state


def start_baseline(root: Root, record: Record) -> None:
    """If the folder has no root yet, note that it shares nothing with the state."""
    if root.read_record(record.side) is None:
        _write_baseline(root, {})


def recover_root(
    root: Root,
    record: Record,
    client: str | None,
    *,
    may_ask: bool,
    review_settings: Callable[[str], str] = lambda text: text,
    warn: Callable[[Notice], None] = lambda _notice: None,
) -> list[str]:
    """Take over the inputs that were changed from another folder, and return their names.

    A folder without a baseline is left as it is. It is from before 0.6.0, or a pipeline's checkout of a reviewed root.

    Args:
        client: the id that a site has given to `join`, if any.
        may_ask: whether Terraform may ask for the backend's settings.
        review_settings: gets a client.toml from the state before any input changes, and returns the text to write.
        warn: called if the state cannot show whether this folder is up to date.

    Raises:
        SettingsError: the state cannot be read, or holds a deployment that this folder would damage.
    """
    start_baseline(root, record)
    is_new = root.read_record(record.side) is None
    outputs = _read_state(root, record, is_new=is_new, may_ask=may_ask)
    baseline = _read_baseline(root)
    if not outputs or baseline is None:
        return []
    if "root_files" not in outputs:
        if not baseline:
            raise SettingsError(str(root.folder), [_describe_unrecoverable(outputs)])
        return []

    stored = _read_stored_files(outputs)
    deployed = Record.from_bytes(b64decode(stored["inputs"][_RECORD]), "Terraform's state")
    _require_same_party(root, record, deployed, client, outputs)
    if is_completion_lost(outputs):
        _check_folder_after_import(root, stored["inputs"], baseline, warn)
        return []
    baseline = _adopt_own_apply(root, stored, baseline)
    changes = _find_changes(root, _with_applier(stored), baseline)
    settings = changes.get(_SETTINGS)
    if settings is not None:
        changes[_SETTINGS] = _encode(review_settings(b64decode(settings).decode()))
    if is_new:
        root.write_record(deployed.model_copy(update={"bucket": None}))  # so that `admit` waits for `invite` to finish
    for name, content in changes.items():
        _write_input(root.folder / name, content)
    _advance_baseline(root, stored, recovered=changes.keys())

    missing = [name for name in stored["own"] if name not in baseline and not (root.folder / name).exists()]
    if missing:
        problem = f"lacks {', '.join(missing)}, with which the deployment was applied. Copy or rewrite each, and rerun"
        raise SettingsError(str(root.folder), [problem])
    return list(changes)


def update_baseline(root: Root) -> None:
    """Note which inputs the folder shares with the state, after an apply."""
    outputs = root.read_all_outputs()
    if "root_files" in outputs:
        _advance_baseline(root, _read_stored_files(outputs))
    (root.folder / _GRANTEES).unlink(missing_ok=True)


def note_attempt(root: Root) -> None:
    """Note the folder's inputs before fedbucket or the user applies them, because that apply may fail."""
    _add_to_list(root.folder / _ATTEMPTS, [_digest_folder(root)])
    _add_to_list(root.folder / _GRANTEES, [*root.read_cards(), *list_pending_revocations(root)])


def list_pending_revocations(root: Root) -> list[str]:
    """Return the parties to which an apply may have granted access, and whose card has since been deleted."""
    grantees = {Path(name).stem for name in _read_baseline(root) or {} if name.startswith("cards/")}
    grantees.update(_read_list(root.folder / _GRANTEES))
    return sorted(grantees - root.read_cards().keys())


def require_members_cards(root: Root, revoked: Collection[str]) -> None:
    """Raise SettingsError if applying a parent's root would revoke a member's access, or grant access to a non-member.

    Args:
        revoked: the members whose access may end, because they no longer have cloud functions.
    """
    record = root.read_record("parent")
    outputs = root.read_all_outputs() if record else {}
    if record is None or "cards" not in outputs or "card" not in outputs:
        return
    granted = set(outputs["cards"]["value"])
    cards = set(root.read_cards())
    bucket = outputs["card"]["value"]["bucket"]  # null after an import, if no apply has created it yet
    if granted == cards or bucket is None:
        return
    member_list = read_members(open_store(bucket), record.consortium)
    members = set(member_list.signing_keys) if member_list else set()
    problems = []
    for client in sorted((granted & members) - cards - set(revoked)):
        problems.append(f"lacks the card of {client}, and would revoke its access: admit its card or --identity again")
    if not root.read_variables().get("federations"):  # a stand-alone federation's clients need not be members
        for client in sorted(cards - granted - members):
            problems.append(f"would grant access to {client}, which is not a member: delete cards/{client}.json")
    if problems:
        raise SettingsError(str(root.folder), [*problems, "nothing was applied"])


def _read_state(root: Root, record: Record, *, is_new: bool, may_ask: bool) -> dict[str, Any]:
    """Return the state's outputs. Terraform needs a configuration for that, so a new folder gets one for the moment."""
    main_file = root.folder / "main.tf"
    try:
        if not main_file.exists():
            root.write_configuration(record)
        root.connect_backend(may_ask=may_ask)
        return root.read_all_outputs()
    finally:
        if is_new:  # without a record, it would look like another configuration
            main_file.unlink(missing_ok=True)


def _read_stored_files(outputs: Mapping[str, Any]) -> dict[str, Any]:
    """Return "inputs", "own" and "operators" of the last successful apply or, if none is recorded, of the last one."""
    if "completed_files" in outputs and not is_completion_lost(outputs):
        return dict(json.loads(outputs["completed_files"]["value"]))
    operators = outputs.get("operators", {}).get("value", [])
    return {**outputs["root_files"]["value"], "operators": operators}


def _check_folder_after_import(
    root: Root, inputs: Mapping[str, str], baseline: Mapping[str, str], warn: Callable[[Notice], None]
) -> None:
    """If the failed apply's `inputs` came from another folder, refuse a new folder, and warn any other."""
    own_digests = [_digest_folder(root), *_read_list(root.folder / _ATTEMPTS)]
    if _digest_inputs(inputs) in own_digests:
        return
    cause = "After a failed apply and an import in another folder, Terraform's state does not show what was deployed."
    remedy = "Complete the apply in that folder first."
    if not baseline:
        if_lost = 'If it is lost, see "Recover a deployment" in docs/reference/deployment.md'
        raise SettingsError(str(root.folder), [f"cannot be recovered. {cause} {remedy} {if_lost}"])
    warn(Notice("cloud-setup", "This folder may undo a colleague's changes.", cause, remedy))


def _with_applier(stored: Mapping[str, Any]) -> dict[str, str]:
    """Return the stored inputs, with whoever applied them among the operators, as `Root.keep_operators` writes it."""
    inputs = dict(stored["inputs"])
    variables = _decode_variables(inputs)
    extended = with_operators(variables, stored["operators"])
    if extended != variables:
        inputs[_VARIABLES] = _encode(format_json(extended))
    return inputs


def _adopt_own_apply(root: Root, stored: Mapping[str, Any], baseline: Mapping[str, str]) -> dict[str, str]:
    """Advance and return the baseline if the state's inputs came from this folder, so that its later edits win."""
    adopted = dict(baseline)
    if _digest_inputs(stored["inputs"]) in _read_list(root.folder / _ATTEMPTS):
        own_files = {name: content for name, content in baseline.items() if content == _OWN_FILE}
        adopted = own_files | stored["inputs"]
    if _VARIABLES in adopted and adopted[_VARIABLES] == stored["inputs"].get(_VARIABLES):
        # Add only whoever applied. An operator who was listed here, and no longer is, was removed on purpose.
        appliers = set(stored["operators"])
        for inputs in (baseline, adopted):
            appliers.difference_update(_decode_variables(inputs).get("operators") or ())
        root.add_operators(appliers)
        adopted[_VARIABLES] = _with_applier(stored)[_VARIABLES]
    _write_baseline(root, adopted)
    return adopted


def _require_same_party(
    root: Root, record: Record, deployed: Record, client: str | None, outputs: Mapping[str, Any]
) -> None:
    party = "the coordinator"
    is_same = (deployed.cloud, deployed.side, deployed.consortium) == (record.cloud, record.side, record.consortium)
    if deployed.side == "client":
        card = outputs.get("cards", {}).get("value", {}).get(deployed.consortium)
        site = card["client"] if card else None  # an import may have stored null
        party = site or "a site"
        if site and client not in (None, site):
            is_same = False
    if not is_same:
        problem = f"its backend holds the deployment of {party} in {deployed.consortium} ({deployed.cloud})"
        raise SettingsError(str(root.folder), [f"{problem}: correct the options, or use another backend"])


def _find_changes(root: Root, inputs: Mapping[str, str], baseline: Mapping[str, str]) -> dict[str, str | None]:
    """Return the inputs that were changed only elsewhere; raises SettingsError if one was changed here too."""
    changes = {}
    conflicts = []
    for name in sorted(filter(_INPUT.fullmatch, {*inputs, *baseline})):
        local = _read_input(root.folder / name)
        deployed = inputs.get(name)
        is_lost = local is None and deployed is not None and name in _REQUIRED_INPUTS
        if deployed in (local, baseline.get(name)) and not is_lost:
            continue
        if local in (None, baseline.get(name)):
            changes[name] = deployed
        else:
            conflicts.append(name)
    if conflicts:
        problem = (
            f"{', '.join(conflicts)}: differs from what another folder has applied. Move it out of this folder, and "
            "rerun to recover the deployed version. Then repeat your own change"
        )
        raise SettingsError(str(root.folder), [problem])
    return changes


def _describe_unrecoverable(outputs: Mapping[str, Any]) -> str:
    problem = (
        "its backend holds a deployment from before fedbucket 0.6.0, which an apply from here would damage. Copy the "
        'folder that last applied it. If that is lost, see "Recover a deployment" in docs/reference/deployment.md'
    )
    parties = outputs.get("cards", {}).get("value")
    if parties:
        problem += f". It grants access to {', '.join(sorted(parties))}"
    return problem


def _advance_baseline(root: Root, stored: Mapping[str, Any], recovered: Collection[str] = ()) -> None:
    baseline = _read_baseline(root) or {}
    inputs = _with_applier(stored)
    advanced = {name: _OWN_FILE for name in stored["own"] if name in baseline or (root.folder / name).exists()}
    for name in filter(_INPUT.fullmatch, {*inputs, *baseline}):
        is_shared = name in recovered or _read_input(root.folder / name) == inputs.get(name)
        content = inputs.get(name) if is_shared else baseline.get(name)
        if content is not None:
            advanced[name] = content
    _write_baseline(root, advanced)
    (root.folder / _ATTEMPTS).unlink(missing_ok=True)  # from now on, the same inputs would be a colleague's


def _digest_folder(root: Root) -> str:
    paths = [*root.folder.glob("*"), *root.folder.glob("cards/*.json"), *root.folder.glob("tasks/**/*")]
    return _digest_inputs({path.relative_to(root.folder).as_posix(): _read_input(path) for path in paths})


def _digest_inputs(files: Mapping[str, str | None]) -> str:
    inputs = {name: content for name, content in files.items() if content is not None and _INPUT.fullmatch(name)}
    return sha256(format_json(inputs).encode())


def _decode_variables(inputs: Mapping[str, str]) -> dict[str, Any]:
    return json.loads(b64decode(inputs[_VARIABLES])) if _VARIABLES in inputs else {}


def _encode(text: str) -> str:
    return b64encode(text.encode()).decode()


def _read_list(path: Path) -> list[str]:
    return json.loads(path.read_bytes()) if path.exists() else []


def _add_to_list(path: Path, items: Collection[str]) -> None:
    _write_bytes(path, json.dumps(sorted({*_read_list(path), *items})).encode())


def _read_baseline(root: Root) -> dict[str, str] | None:
    path = root.folder / _BASELINE
    return json.loads(path.read_bytes()) if path.exists() else None


def _write_baseline(root: Root, baseline: Mapping[str, str]) -> None:
    _write_bytes(root.folder / _BASELINE, json.dumps(baseline, sort_keys=True).encode())


def _read_input(path: Path) -> str | None:
    return b64encode(path.read_bytes()).decode() if path.is_file() else None


def _write_input(path: Path, content: str | None) -> None:
    if content is None:
        path.unlink(missing_ok=True)
    else:
        _write_bytes(path, b64decode(content))


def _write_bytes(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as file:
        file.write_bytes(content)
