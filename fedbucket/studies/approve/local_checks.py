"""Check, before an approval, that a member can run a study's task and that its data fit the study.

The *preflight*, which messages call the *trial*, runs the study's task on the local data. Only the member's reviewer
sees the results. Nothing is sent to the coordinator.

A member is *deployed* if cloud functions or a job answer its rounds. Their tasks and libraries can differ from those on
the reviewer's machine.
"""

import sys
from collections.abc import Sequence
from contextlib import redirect_stdout, suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

from fedbucket.client.consortium.approved_reading import preview_study_reading
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.tasks import detect_installed, find_task, list_task_files, read_installed
from fedbucket.client.data import choose_download_scratch, client_source
from fedbucket.client.holdout_key import preview_holdout_key
from fedbucket.client.input_checks import check_data
from fedbucket.client.table_choice import find_table_name
from fedbucket.deployment.runtime.sites import open_site
from fedbucket.files import private_scratch
from fedbucket.learners.built_in import task_file
from fedbucket.learners.site import SiteAccess
from fedbucket.networks.tasks.tensor_roles import count_noised_weights
from fedbucket.protocol import keys
from fedbucket.protocol.errors import ConsentRefused, FedbucketError, StoreError
from fedbucket.protocol.notices import Notice, list_warning_texts
from fedbucket.protocol.privacy.statement import NOT_NOISED
from fedbucket.protocol.settings import ClientSettings, FederationSettings, Guarantee, Table
from fedbucket.protocol.weights.file import open_weights
from fedbucket.protocol.weights.layout import Layout, layout_of
from fedbucket.studies.approve.declared_size import describe_size_below_rows, describe_size_without_rows
from fedbucket.studies.check.own_labels import compare_own_labels
from fedbucket.studies.check.preflight import Outcome, Preflight, run_preflight
from fedbucket.studies.check.table_check import check_table, describe_counts
from fedbucket.studies.check.table_findings import TableFindings
from fedbucket.studies.members.member_access import is_deployed
from fedbucket.studies.propose.site_memory import note_site_memory
from fedbucket.studies.propose.start import first_model
from fedbucket.studies.propose.storage import note_large_storage
from fedbucket.table_models.sums.scale import judge_size
from fedbucket.tables.blocks.size import count_rows
from fedbucket.tables.blocks.streaming import needs_streaming
from fedbucket.tables.checks.fitness import Fitness, assess
from fedbucket.tables.checks.repeats import Repeat, find_repeats
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.detect.file_section import place_headings
from fedbucket.tables.formats.sources import declaration_of, locate_columns, read_names
from fedbucket.tables.rows.parsing import count_rows_in_memory
from fedbucket.tables.schema.persons import count_persons
from fedbucket.wording import capitalize_first, full_stop

DataVerdict = Literal["fits", "unfit", "unreadable", "unchecked"]
_UNFIT = "The local data do not fit the study."


@dataclass(frozen=True)
class LocalChecks:
    """The result of all local checks.

    Attributes:
        task_problem: why the deployment cannot run the study's task; None if it can.
        data: "unreadable" if the reviewer cannot read the data, and "unchecked" if the study has no schema, is
            trained outside fedbucket, needs a table that the member lacks, or declares an unusable size.
        details: further findings about the data. They have no noise, so they are left off the approval sheet.
        preflight: the outcome of trying the task on the data; None if the study trains no task.
        notices: the problems and the warnings, the problems first.
        weights: how many weights a round trains, for the forecast of its noise; None if it is unknown here.
        quartiles: the local quartiles of each column with an agreed unit or a plausible range. They have no noise.
        linked_rows: the totals, copies and merged identifiers in the table, which the approver must repair or confirm.
    """

    task_problem: str | None
    data: DataVerdict
    details: list[str] = field(default_factory=list)
    preflight: Outcome | None = None
    notices: list[Notice] = field(default_factory=list)
    weights: int | None = None
    quartiles: dict[str, tuple[float, ...]] = field(default_factory=dict)
    linked_rows: list[str] = field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        """Return the field `checks` of `approve --json`."""
        concerns = list_warning_texts(self.notices)
        return asdict(self) | {
            "details": [*self.details, *concerns],
            "notices": [notice.to_json() for notice in self.notices],
            "concerns": concerns,
            "has_repeated_persons": any(notice.code == "repeated-identifier" for notice in self.notices),
        }


def run_local_checks(member: Member, folder: Path, settings: FederationSettings) -> LocalChecks:
    """Run every check that precedes an approval. `folder` is the folder that contains the client.toml."""
    if settings.is_external:  # fedbucket sees neither the code nor the data
        model = _read_proposed_layout(member, settings)
        notices = note_large_storage(settings, model) + note_site_memory(settings, model)
        return LocalChecks(task_problem=None, data="unchecked", notices=notices, weights=_count_noised(settings, model))
    task_path = _find_local_task(member, folder, settings)
    table_name = find_table_name(member.client.settings, settings)
    if table_name is None or describe_size_without_rows(member, settings):  # the review refuses either
        return LocalChecks(task_problem=_check_task(member, folder, settings), data="unchecked")
    client = preview_study_reading(member.client.settings.with_table(table_name), settings)

    with private_scratch(choose_download_scratch(client)) as cache:
        checks = _check_data(member, client, folder, settings, task_path, cache)
        checks = _add_label_notices(checks, compare_own_labels(client, settings))
        preflight = _try_task(client, folder, settings, task_path, cache, checks.data)
        notices = list(checks.notices)
        if checks.data in {"fits", "unchecked"}:
            notices += _warn_of_repeats(client, folder, settings, cache)
        if checks.data == "fits" and is_deployed(member, settings.name):
            notices += _warn_of_function_memory(client_source(folder, client, cache), settings)

    details = list(checks.details)
    if preflight:
        details += preflight.describe()
        notices += _list_task_notices(preflight)
    model = _read_proposed_layout(member, settings)
    # Building the model runs the task's code, so it needs a task that has passed the preflight.
    if model is None and preflight and preflight.outcome == "passed":
        model = _build_task_layout(settings, task_path)
    notices += note_large_storage(settings, model) + note_site_memory(settings, model)
    # A text may mention client.toml's `[file]`. For a named table, `place_headings` makes that `[tables.NAME.file]`.
    return replace(
        checks,
        task_problem=_check_task(member, folder, settings),
        details=[place_headings(detail, table_name) for detail in details],
        linked_rows=[place_headings(flaw, table_name) for flaw in checks.linked_rows],
        preflight=preflight.outcome if preflight else None,
        notices=[notice.reworded(partial(place_headings, table=table_name)) for notice in notices],
        weights=_count_noised(settings, model),
    )


def _find_local_task(member: Member, folder: Path, settings: FederationSettings) -> Path | None:
    """Return the study's task file on this machine; None if the study has no task, or it cannot be run here."""
    if settings.uses_sums:
        return None
    try:
        # Before an approval, a custom task is run only if it is in the folder tasks/.
        installed = detect_installed(member).model_copy(update={"tasks": list_task_files(folder)})
        return task_file(folder, find_task(installed, settings))
    except ConsentRefused:  # an approver's machine needs neither PyTorch nor the task
        return None


def _try_task(
    client: ClientSettings,
    folder: Path,
    settings: FederationSettings,
    task_path: Path | None,
    cache: Path,
    verdict: DataVerdict,
) -> Preflight | None:
    """Run the task's preflight checks on the local data; return None if the study has no task."""
    if settings.uses_sums:
        return None
    if task_path is None:
        return Preflight("not run", ["a trial on this machine needs PyTorch, and an exact copy of the task in tasks/"])
    if verdict in {"unfit", "unreadable"}:
        return Preflight("not run", ["the trial needs readable data that fit the study"])
    return run_preflight(client, folder, settings, task_path, cache, is_table_judged=True)


def _count_noised(settings: FederationSettings, model: Layout | None) -> int | None:
    if model is None or not settings.uses_dp:
        return None
    return count_noised_weights(settings, model)


def _build_task_layout(settings: FederationSettings, task: Path | None) -> Layout | None:
    try:
        with redirect_stdout(sys.stderr):  # what a task prints would corrupt --json
            return layout_of(first_model(task, settings))
    except FedbucketError:
        if settings.uses_dp:  # the forecast of the noise must not be left out silently
            raise
        return None


def _read_proposed_layout(member: Member, settings: FederationSettings) -> Layout | None:
    """Return the layout of the coordinator's initial weights; None if there are none, or they are unreadable."""
    # If a member's client runs in the cloud, its approvers cannot read the parent bucket.
    if settings.uses_sums or is_deployed(member, settings.name):
        return None
    with suppress(FedbucketError):
        return open_weights(member.open_parent(settings.name), str(keys.InitialModel(settings.name))).layout
    return None


def _check_task(member: Member, folder: Path, settings: FederationSettings) -> str | None:
    """Return why the member's deployment cannot run the study's task; None if it can."""
    membership = member.membership(settings.name)
    installed = read_installed(member.state, membership.name)
    # At a `relayed` member, only the deployed cloud functions can read the parent bucket.
    if installed is None and membership.relayed and not settings.uses_sums:
        return "your site's cloud function has not yet recorded which tasks it has: wait for its next sweep"
    try:
        find_task(installed or detect_installed(member), settings, folder)
    except ConsentRefused as error:
        return str(error)
    return None


def _check_data(
    member: Member,
    client: ClientSettings,
    folder: Path,
    settings: FederationSettings,
    task_path: Path | None,
    cache: Path,
) -> LocalChecks:
    """Check that the data can be read and fit the schema."""
    # `access.sound` says whether the data passed the check, or is None if that is unknown. `access.came` is the outcome
    # in words, such as "empty" or an error message.
    access = check_data(client, folder)
    if access.came == "empty":
        return _make_failed_checks("unfit", f"{client.data} is empty")
    if access.sound is False:
        return _make_failed_checks("unreadable", access.came)
    if settings.table is None:  # the task or script reads its own data, without an agreed schema
        return LocalChecks(task_problem=None, data="unchecked")
    if access.sound is None:
        return _make_failed_checks("unreadable", f"{client.data}: no such file or bucket")

    try:
        holdout_key = preview_holdout_key(settings, client)
        source = client_source(folder, client, cache)
        size = judge_size(source, settings, client)
        site = None
        # A model that is fitted from sums needs no task file.
        if task_path is not None or settings.uses_sums:
            site = open_site(settings, SiteAccess(client, folder, cache, holdout_key=holdout_key), task_path)
        fitness = _judge_fitness(source, settings.table, settings.guarantee, holdout_key)
        size_problem = describe_size_below_rows(member, settings, fitness.checked)
        if size_problem:
            fitness = replace(fitness, problems=[*fitness.problems, size_problem])
        findings = check_table(fitness, client, settings, site, size)
        _require_declared_person(client, settings.table, source)
    except (StoreError, OSError) as error:
        return _make_failed_checks("unreadable", str(error))
    except FedbucketError as error:
        return _make_failed_checks("unfit", str(error))

    details = [*describe_counts(findings, client.data), NOT_NOISED]
    if task_path is None and not settings.uses_sums:
        details.append("not checked without PyTorch and the task: whether each row is encoded independently of others")
    verdict: DataVerdict = "fits" if findings.fits else "unfit"
    return LocalChecks(
        task_problem=None,
        data=verdict,
        details=details,
        notices=_list_table_notices(findings),
        quartiles=findings.checked.quartiles,
        # A download has another path at each review, but the console compares a confirmed question by its text.
        linked_rows=[flaw.replace(str(source), client.data) for flaw in fitness.linked_rows],
    )


def _judge_fitness(source: str, table: Table, guarantee: Guarantee | None, holdout_key: bytes) -> Fitness:
    """Return how a table fits the schema. A private study has its own rules for refusing a table."""
    if guarantee is None:
        return assess(source, table, holdout_key=holdout_key)
    return judge_table(source, table, holdout_key=holdout_key, protects_site=guarantee.unit == "client")


def _add_label_notices(checks: LocalChecks, notices: list[Notice]) -> LocalChecks:
    """Add the differences between the study's labels and the member's. A conflict makes the data unfit."""
    conflicts = [notice for notice in notices if notice.code == "data-unfit"]
    doubts = [notice for notice in notices if notice.code != "data-unfit"]
    data = "unfit" if conflicts else checks.data
    return replace(checks, data=data, notices=[*conflicts, *checks.notices, *doubts])


def _list_table_notices(findings: TableFindings) -> list[Notice]:
    notices = []
    if not findings.fits:
        problems = " ".join(full_stop(problem) for problem in findings.problems)
        notices.append(Notice("data-unfit", _UNFIT, problems))
    if findings.row_dependence:
        notices.append(findings.row_dependence)
    return notices + findings.notices


def _make_failed_checks(verdict: DataVerdict, reason: str) -> LocalChecks:
    if verdict == "unfit":
        notice = Notice("data-unfit", _UNFIT, reason)
    else:
        notice = Notice("data-unchecked", "The local data were not checked: they cannot be read from here.", reason)
    return LocalChecks(task_problem=None, data=verdict, notices=[notice])


def _list_task_notices(preflight: Preflight) -> Sequence[Notice]:
    if preflight.notices or preflight.outcome == "passed":
        return preflight.notices
    reason = "; ".join(preflight.messages)
    if preflight.outcome == "refused":
        return [Notice("data-unfit", "The task failed its trial on the local data.", reason)]
    return [Notice("data-unchecked", "The task was not tried on the local data.", capitalize_first(reason))]


def _warn_of_function_memory(source: str, settings: FederationSettings) -> list[Notice]:
    """Warn if a table is too large for a cloud function. The member may still use a container job instead."""
    table = settings.table
    if table is None or not needs_streaming(source, table):
        return []
    row_limit = count_rows_in_memory(len(table.read_columns))
    if count_rows(source) <= row_limit:
        return []
    detail = f"A function holds at most {row_limit:,} rows of this study's columns."
    remedy = "Unless your site already trains in a job, deploy one with `fedbucket join --job IMAGE`."
    return [Notice("in-memory", "The table is too large for a cloud function.", detail, remedy)]


def _warn_of_repeats(client: ClientSettings, folder: Path, settings: FederationSettings, cache: Path) -> list[Notice]:
    """Return a notice for each identifier that several rows or persons share, although the study treats them apart."""
    guarantee = settings.guarantee
    table = settings.table
    if guarantee is None:
        if table is None or table.person is not None:
            return []
    elif guarantee.unit == "client":
        return []
    person = None
    if table is not None and settings.protects_persons:
        person = table.person
    study_columns = table.read_columns if table else ()
    try:
        source = client_source(folder, client, cache)
        repeats = find_repeats(source, person, study_columns)
        # Under privacy, the review warns of a declared person column without reading any row.
        if guarantee is None and client.person:
            repeats = _add_declared_person(repeats, source, client.person)
    except FedbucketError, OSError:  # a custom task's data may not be a table
        return []
    remedy = "If that column identifies a person, ask for a study with that person column."
    notices = []
    for repeat in repeats:
        if guarantee is None:
            sentence = f"Confidence intervals can be too narrow, because several rows have the same {repeat.column!r}."
            detail = f"Up to {repeat.most_units} rows share one value, but the study takes each row for a person."
        elif person:
            sentence = f"ε protects one value of {person!r}, but several have the same {repeat.column!r}."
            detail = f"Up to {repeat.most_units} of them share one value, and as a group are far less protected."
        else:
            sentence = f"ε protects one row, but several have the same {repeat.column!r}."
            detail = f"Up to {repeat.most_units} rows share one value, and as a group are far less protected."
        notices.append(Notice("repeated-identifier", sentence, detail, remedy))
    return notices


def _add_declared_person(repeats: list[Repeat], source: str, person: str) -> list[Repeat]:
    """Add the member's own person column if it repeats, although it may not look like an identifier."""
    header = read_names(source)
    positions = locate_columns(header, [person], declaration_of(source))[person]
    if len(positions) != 1:
        return repeats
    column = header[positions[0]]
    if any(repeat.column == column for repeat in repeats):
        return repeats
    most_rows = count_persons([source], person).most_rows
    if most_rows <= 1:
        return repeats
    return [Repeat(column, most_rows), *repeats]


def _require_declared_person(client: ClientSettings, table: Table, source: str) -> None:
    """Raise ConsentRefused if the study's person column and the member's are two different columns of the file.

    Other checks compare only the two names, and ignore case and punctuation. So they would accept "Patient ID" for
    "patient_id", even if the file has both columns.
    """
    # Version 1 of the [table] settings has no person column.
    if table.version == 1 or table.person is None or client.person is None:
        return
    names = read_names(source)
    file_format = declaration_of(source)  # it may give a column another name in this site's file
    study_positions = locate_columns(names, [table.person], file_format)[table.person]
    member_positions = locate_columns(names, [client.person], file_format)[client.person]
    if study_positions and member_positions and study_positions != member_positions:
        raise ConsentRefused(f"the study identifies a person by {table.person!r}, and this table by {client.person!r}")
