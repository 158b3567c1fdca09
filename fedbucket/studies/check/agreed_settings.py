"""Find the settings that a client has agreed to, even before the study starts, for commands such as `check`."""

from contextlib import suppress
from pathlib import Path

from fedbucket.client.consent import require_agreement
from fedbucket.client.consortium.tasks import Installed, find_task, list_task_files
from fedbucket.learners.built_in import task_file
from fedbucket.protocol.consortium.records import proposal_key
from fedbucket.protocol.errors import NotFound, SettingsError
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import Agreement, ClientSettings, FederationSettings, read_federation
from fedbucket.protocol.stores import open_store
from fedbucket.reports.runs.client_buckets import list_own_studies, open_federation, select_federation
from fedbucket.reports.runs.rehearsal_settings import read_local_settings
from fedbucket.reports.runs.started_run import find_started_run
from fedbucket.reports.runs.stored_settings import read_stored_settings

_PIN_ADVICE = "use the agreed file, or update the pin. If the study has started, name its federation.json with --study"


def find_agreed_settings(path: Path, client: ClientSettings, federation: str | None) -> FederationSettings:
    """Return the published settings or, before the start, the federation.toml beside or above the client.toml.

    Args:
        path: the client.toml.
        federation: a federation's name, or the path of its draft or stored settings; None for the newest study of the
            client's consortiums or, if it has joined none, for its only agreement.

    Raises:
        SettingsError: no settings were found, or a local file does not match the agreement's `settings_sha256`.
        ConsentRefused: the client has no agreement with that federation.
    """
    names = [agreement.federation for agreement in client.agreement]
    source = path.resolve().parent / client.data
    if federation is not None and federation not in names and _is_path(federation):
        return _read_named_file(federation, client, source)
    # A consortium's studies have no [[agreement]] in client.toml.
    if client.consortium and federation not in names:
        return _find_consortium_study(path, client, federation)
    if federation is None and not names:
        problem = "has no consortium and no [[agreement]]. To check against an invitation, rerun `fedbucket join`"
        raise SettingsError(str(path), [problem])
    if federation is None and len(names) != 1:
        problem = f"agreement: expected exactly one agreement, or --study with one of {', '.join(names)}"
        raise SettingsError(str(path), [problem])
    agreement = require_agreement(client, federation or names[0])
    if agreement.parent is not None:
        with suppress(NotFound):  # the federation has not started
            return read_settings(open_store(agreement.parent, client.identity), agreement.federation)
    return _read_nearby(path, agreement, source)


def _is_path(text: str) -> bool:
    return text.endswith((".toml", ".json")) or "/" in text


def _read_named_file(name: str, client: ClientSettings, source: Path) -> FederationSettings:
    path = Path(name)
    if not path.is_file():
        raise SettingsError(name, ["expected a federation.toml or a study's name; no such file exists"])
    if path.suffix == ".json":
        settings = read_stored_settings(path)
    else:
        settings, _ = read_local_settings(path, [source], changes={}, started=find_started_run(path))
    if client.consortium and client.agreement_on(settings.name) is None:
        return settings  # a draft, which nobody has agreed to yet
    return _require_agreed_digest(path, settings, require_agreement(client, settings.name))


def find_task_file(folder: Path, client: ClientSettings, settings: FederationSettings) -> Path | None:
    """Return the file of the PyTorch task that would read the table; None if the model is fitted from sums.

    Raises:
        ConsentRefused: a study names a task that is not installed in `folder`.
    """
    if settings.uses_sums:
        return None
    agreement = client.agreement_on(settings.name)
    if agreement is not None:
        return task_file(folder, agreement.task)
    # Without an agreement, look the task up by the study's digest. Only its path is needed, so `has_torch=True` skips
    # the check that PyTorch is installed.
    installed = Installed(tasks=list_task_files(folder), has_torch=True)
    return task_file(folder, find_task(installed, settings, folder))


def _find_consortium_study(path: Path, client: ClientSettings, wanted: str | None) -> FederationSettings:
    """Return the settings of the named study, else of the newest one, else the draft beside the client.toml."""
    # A study that the user names must be found even if its settings need a newer version of fedbucket.
    studies = list_own_studies(client, with_newer=wanted is not None)
    draft = path.resolve().with_name("federation.toml")
    if not studies and wanted is None:
        if not draft.is_file():
            advice = "To check against the invitation's schema, rerun `fedbucket join`"
            problem = f"has no study yet: expected a draft in {draft}, or --study FILE. {advice}"
            raise SettingsError(str(path), [problem])
        return read_federation(draft)
    if wanted:
        names = [select_federation(studies, wanted, str(path))]
    else:
        names = studies
    stores = {name: open_federation(client, name, str(path)) for name in names}
    newest = max(names, key=lambda name: stores[name].stat(proposal_key(name)).created)
    return read_settings(stores[newest], newest)


def _read_nearby(path: Path, agreement: Agreement, source: Path) -> FederationSettings:
    """Return the agreed settings from the federation.toml beside or above the client.toml."""
    folder = path.resolve().parent
    candidates = [folder / "federation.toml", folder.parent / "federation.toml"]
    mismatches = []
    for candidate in candidates:
        if not candidate.is_file():
            continue
        settings, _ = read_local_settings(candidate, [source], changes={}, started=find_started_run(candidate))
        if settings.name == agreement.federation:
            return _require_agreed_digest(candidate, settings, agreement)
        problem = f"expected the settings of {agreement.federation}, got those of {settings.name}"
        mismatches.append(SettingsError(str(candidate), [problem]))
    if mismatches:
        raise mismatches[0]

    local_sources = f"the agreed settings in {candidates[0]} or {candidates[1]}, or --study with their file"
    if agreement.parent:
        problem = f"it has not started in {agreement.parent}: expected {local_sources}"
    else:
        problem = f"parent: is missing: expected the coordinator's bucket there, or {local_sources}"
    raise SettingsError(str(path), [f"agreement on {agreement.federation}: {problem}"])


def _require_agreed_digest(path: Path, settings: FederationSettings, agreement: Agreement) -> FederationSettings:
    """Return the settings; raises SettingsError if the agreement requires settings with a different digest."""
    if agreement.settings_sha256 not in {None, settings.sha256}:
        problem = f"has the digest {settings.sha256}, but settings_sha256 pins {agreement.settings_sha256}"
        raise SettingsError(str(path), [f"{problem}: {_PIN_ADVICE}"])
    return settings
