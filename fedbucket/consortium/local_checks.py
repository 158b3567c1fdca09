"""Whether a member can run a study: its task and its data. A person sees the result, and nothing is sent."""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal

from fedbucket.client.data import client_source
from fedbucket.client.holdout_key import preview_holdout_key
from fedbucket.client.input_checks import check_data
from fedbucket.client.studies.member import Member
from fedbucket.client.studies.tasks import find_task, installed_here, list_task_files, read_installed
from fedbucket.client.table_choice import find_table_name
from fedbucket.deployment.sites import open_site
from fedbucket.exchange.errors import ConsentRefused, FedbucketError, StoreError
from fedbucket.exchange.settings import ClientSettings, FederationSettings, Table
from fedbucket.learners.built_in import task_file
from fedbucket.learners.site import SiteAccess
from fedbucket.learners.sums.table_sums import NO_USABLE_ROWS
from fedbucket.operations.preflight import Outcome, Preflight, run_preflight
from fedbucket.operations.table_check import check_table, describe_findings
from fedbucket.tables.file_section import place_headings
from fedbucket.tables.fitness import assess
from fedbucket.tables.persons import names_person
from fedbucket.tables.sources import declaration_of, locate_columns, read_names, with_holdout_key
from fedbucket.tables.verdict import judge_table

DataVerdict = Literal["fits", "unfit", "unreadable", "unchecked"]


@dataclass(frozen=True)
class LocalChecks:
    """The result of all local checks.

    Attributes:
        task_problem: why the deployment cannot run the study's task; None if it can.
        data: "unreadable" if this person cannot read them, "unchecked" if there is no schema to check them against.
        details: what was found in the data. It has no noise, so it is not for the sheet.
        preflight: the outcome of trying the task on the data; None if the study trains no task.
        concerns: those of the details that are problems or warnings, the problems first.
        has_repeated_persons: whether a person's identifier occurs in several rows.
    """

    task_problem: str | None
    data: DataVerdict
    details: list[str] = field(default_factory=list)
    preflight: Outcome | None = None
    concerns: list[str] = field(default_factory=list)
    has_repeated_persons: bool = False


def run_local_checks(member: Member, folder: Path, settings: FederationSettings) -> LocalChecks:
    """Run every check that precedes an approval; `folder` is that of the client.toml."""
    if settings.is_external:  # fedbucket sees neither the code nor the data
        return LocalChecks(None, "unchecked")
    task_path = None
    if not settings.uses_sums:
        with suppress(ConsentRefused):  # an approver's machine needs neither PyTorch nor the task
            reviewed = installed_here(member).model_copy(update={"tasks": list_task_files(folder)})
            task_path = task_file(folder, find_task(reviewed, settings))
    table = find_table_name(member.client.settings, settings)
    if table is None:  # the review refuses that
        return LocalChecks(_check_task(member, settings), "unchecked")
    client = member.client.settings.with_table(table)
    with TemporaryDirectory() as cache:
        checks = _check_data(client, folder, settings, task_path, Path(cache))
        if settings.uses_sums:
            preflight = None
        elif task_path is None:
            preflight = Preflight(
                "not run", ["the task, or PyTorch, is not installed on this machine (only tasks/ is tried)"]
            )
        elif checks.data in {"unfit", "unreadable"}:
            preflight = Preflight("not run", ["it needs data that can be read and that fit"])
        else:
            preflight = run_preflight(client, folder, settings, task_path, Path(cache), is_table_judged=True)
    details = [*checks.details, *(preflight.describe() if preflight else ())]
    return replace(
        checks,
        task_problem=_check_task(member, settings),
        details=[place_headings(detail, table) for detail in details],
        preflight=preflight.outcome if preflight else None,
        concerns=[place_headings(concern, table) for concern in checks.concerns],
    )


def _check_task(member: Member, settings: FederationSettings) -> str | None:
    membership = member.membership(settings.name)
    installed = read_installed(member.state, membership.name)
    if installed is None and membership.relayed and not settings.uses_sums:
        return "the function has not yet recorded which tasks it has: wait for its next sweep"
    try:
        find_task(installed or installed_here(member), settings)
    except ConsentRefused as error:
        return str(error)
    return None


def _check_data(
    client: ClientSettings, folder: Path, settings: FederationSettings, task_path: Path | None, cache: Path
) -> LocalChecks:
    """Return the checks of the data alone."""
    access = check_data(client, folder)
    if access.came == "empty":
        return _refuse("unfit", f"{client.data} is empty")
    if access.sound is False or (access.sound is None and settings.table is not None):
        return _refuse("unreadable", access.came if access.sound is False else f"{client.data}: no such file or bucket")
    if settings.table is None:
        return LocalChecks(None, "unchecked")
    try:
        key = preview_holdout_key(settings, client)
        source = with_holdout_key(client_source(folder, client, cache), key)
        has_code = task_path is not None or settings.uses_sums
        site = open_site(settings, SiteAccess(client, folder, cache, holdout_key=key), task_path) if has_code else None
        fitness = judge_table(source, settings.table) if settings.guarantee else assess(source, settings.table)
        found = check_table(fitness, client, settings, site)
        _require_declared_person(client, settings.table, source)
    except (StoreError, OSError) as error:
        return _refuse("unreadable", str(error))
    except FedbucketError as error:
        return _refuse("unfit", str(error))
    *details, _verdict = describe_findings(found, client.data)
    if task_path is None and not settings.uses_sums:
        details.append("not checked without PyTorch and the task: whether each row is encoded by itself")
    repeated = [name for name, rows in found["people"].items() if rows > 1]
    return LocalChecks(
        None,
        "fits" if found["fits"] else "unfit",
        details,
        concerns=[*found["problems"], *found["warnings"], *([NO_USABLE_ROWS] if found["usable_rows"] == 0 else [])],
        has_repeated_persons=any(name == settings.table.person or names_person(name) for name in repeated),
    )


def _refuse(verdict: DataVerdict, reason: str) -> LocalChecks:
    return LocalChecks(None, verdict, [reason], concerns=[reason])


def _require_declared_person(client: ClientSettings, table: Table, source: str) -> None:
    """Raise ConsentRefused if the header has both the study's person column and the declared one, spelled alike."""
    if table.version == 1 or table.person is None or client.person is None:
        return
    names, declared = read_names(source), declaration_of(source)
    (named,), (own,) = (locate_columns(names, [each], declared).values() for each in (table.person, client.person))
    if named and own and named != own:
        raise ConsentRefused(f"the study identifies a person by {table.person!r}, and this table by {client.person!r}")
