"""`fedbucket check`."""

import shutil
import sys
from dataclasses import replace
from pathlib import Path
from textwrap import indent
from typing import Any

import click

from fedbucket.client.consortium.approved_reading import preview_study_reading
from fedbucket.client.data import choose_download_scratch, client_source
from fedbucket.client.holdout_key import preview_holdout_key
from fedbucket.client.started_reading import with_exact_reading
from fedbucket.client.table_choice import select_named_table, select_table
from fedbucket.deployment.runtime.sites import open_site
from fedbucket.extras import require_extra
from fedbucket.files import private_scratch, replacing
from fedbucket.learners.kinds import task_needs_torch
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol.errors import FedbucketError, SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.statement import NOT_NOISED
from fedbucket.protocol.settings import (
    ClientSettings,
    FederationSettings,
    FileFormat,
    read_client,
)
from fedbucket.protocol.settings.reading import read_toml
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.protocol.visible import escape_invisible
from fedbucket.reports.runs.folder import find_client_files, read_folder_settings
from fedbucket.reports.runs.started_run import find_started_run
from fedbucket.studies.check.agreed_settings import find_agreed_settings, find_task_file
from fedbucket.studies.check.own_labels import compare_own_labels
from fedbucket.studies.check.preflight import run_preflight
from fedbucket.studies.check.table_check import check_table, describe_findings, describe_verdict
from fedbucket.table_models.sums.scale import judge_size
from fedbucket.tables.checks.fitness import assess, list_implausible
from fedbucket.tables.detect.file_section import format_declaration, place_headings, update_declaration
from fedbucket.tables.detect.file_summary import summarise_files
from fedbucket.tables.formats.progress import show_reading
from fedbucket.tables.formats.sources import Source, declaration_of
from fedbucket.tables.formats.workbooks import keeping_workbooks
from fedbucket.ui.cli.naming import study_option
from fedbucket.ui.cli.terminal import FEDERATION_FILE, format_readable_json, plain_errors
from fedbucket.wording import join_first_few

_FIX_PASSES = 2  # correcting the encoding can reveal more columns to correct


@click.command(name="check")
@click.argument("client", type=FEDERATION_FILE)
@study_option(metavar="NAME|FILE", help="The study's name, its federation.toml, or its federation.json.")
@click.option("--table", metavar="NAME", help="Which of your tables  [default: the one that the study uses]")
@click.option("--fix", is_flag=True, help="Write the detected [file] section into CLIENT, then check again.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@keeping_workbooks()
def command(client: Path, federation: str | None, as_json: bool, fix: bool = False, table: str | None = None) -> None:
    """Check your data and the task before training.

    CLIENT is a client.toml, or a federation.toml for all of its sites in clients/. A table is checked against the
    agreed [table] schema, and a PyTorch or NumPy task gets the preflight of `run`. The settings are read from the
    shared bucket, or, before the start, from federation.toml beside or above CLIENT. In a consortium, the default is
    the newest study. Nothing is sent. The output is computed without noise, so keep it private. Exits with 1 if a check
    fails.
    """
    with plain_errors(), show_reading(sys.stderr):
        if not _is_federation(client):
            report, lines = _check_client(client, federation, fix, table)
        elif federation is None and table is None:
            report, lines = _check_federation(client, fix)
        else:
            raise click.UsageError(
                f"{client} is a federation.toml: leave out --study and --table, or name a client.toml"
            )
        if as_json:
            click.echo(format_readable_json(report))
        else:
            click.echo(escape_invisible("\n".join(lines)))
        if not report["fits"]:
            raise SystemExit(1)


def _is_federation(path: Path) -> bool:
    """Return whether a TOML file is a federation.toml rather than a client.toml, judging by its top-level keys."""
    content = read_toml(path)
    if "id" in content:  # only a client.toml has it
        return False
    return any(key in content for key in ("rounds", "round", "client"))


def _require_checkable_study(settings: FederationSettings) -> None:
    if settings.is_external:
        problem = 'has trainer = "external": only your own code can check its data and model'
        raise SettingsError(settings.name, [f"{problem}. Try your script with `fedbucket emulate`"])


def _check_federation(path: Path, fix: bool) -> tuple[dict[str, Any], list[str]]:
    """Return the findings of every client on the roster. One client's error does not hide the others'."""
    settings, _ = read_folder_settings(path, started=find_started_run(path))
    _require_checkable_study(settings)
    if not (path.resolve().parent / "clients").is_dir():
        advice = "expected the sites' files in clients/ beside it. To check your own: fedbucket check client.toml"
        raise SettingsError(str(path), [f"{advice} --study {path}"])
    reports = []
    lines = []
    for client, file in find_client_files(path, settings).items():
        try:
            report, client_lines = _check_client(file, str(path.resolve()), fix)
        except FedbucketError as error:
            report = {"client": client, "federation": settings.name, "fits": False, "error": str(error)}
            client_lines = [f"problem: {error}"]
        reports.append(report)
        text = "\n".join(line for line in client_lines if line != NOT_NOISED)  # that line is printed once, below
        lines += [f"{client}:", indent(text, "  ")]

    unfit = [report["client"] for report in reports if not report["fits"]]
    verdict = f"every site is ready for {settings.name}"
    if unfit:
        verdict = f"{len(unfit)} of {len(reports)} sites failed the check: {join_first_few(unfit)}"
    overall_report = {"federation": settings.name, "fits": not unfit, "clients": reports}
    return overall_report, [*lines, NOT_NOISED, verdict]


def _check_client(
    path: Path, federation: str | None, fix: bool, table: str | None = None
) -> tuple[dict[str, Any], list[str]]:
    """Check the table or the task of the client.toml at `path`; return the findings for JSON and for the terminal."""
    client = read_client(path)
    settings = find_agreed_settings(path, client, federation)
    _require_checkable_study(settings)
    if table:
        client = with_exact_reading(select_named_table(client, table), settings)
    else:
        client = preview_study_reading(select_table(client, settings), settings)
    with private_scratch(choose_download_scratch(client)) as cache:
        if settings.table is not None:
            report, lines = _check_table(path, client, settings, cache, fix)
            # Advice on a named table must say [tables.NAME.file] instead of [file].
            return report, [place_headings(line, client.table_name) for line in lines]
        if fix:
            raise SettingsError(settings.name, ["table: is missing: --fix only detects the format of a table"])
        return _check_task(path, client, settings, cache)


def _check_table(
    path: Path, client: ClientSettings, settings: FederationSettings, cache: Path, fix: bool
) -> tuple[dict[str, Any], list[str]]:
    """Check a table against the agreed schema and, if it matches, run the preflight.

    With `fix`, the detected file format is first written into the client.toml at `path`. Returns the findings for JSON
    and for the terminal.
    """
    assert settings.table is not None, "only a table has a schema"
    folder = path.resolve().parent
    holdout_key = preview_holdout_key(settings, client)
    source = client_source(folder, client, cache)
    size_warning = judge_size(source, settings, client)
    is_private = settings.uses_dp
    fitness = assess(source, settings.table, is_private, holdout_key=holdout_key)
    for _ in range(_FIX_PASSES):
        if not fix or fitness.proposed is None:  # `proposed` is the corrected file format, if one is needed
            break
        _write_declaration(path, fitness.proposed, client.table_name)
        source = Source.of(source, fitness.proposed)
        fitness = assess(source, settings.table, is_private, holdout_key=holdout_key)
        client = preview_study_reading(read_client(path).with_table(client.table_name), settings)
    fitness = fitness.with_flaws_as_problems()
    implausible = list_implausible(fitness.checked, settings.table, declaration_of(source))
    label_notices = compare_own_labels(client, settings)
    conflicts = [notice.line for notice in label_notices if notice.code == "data-unfit"]
    wordings = [notice.line for notice in label_notices if notice.code != "data-unfit"]
    fitness = replace(
        fitness, problems=[*fitness.problems, *implausible, *conflicts], notes=[*fitness.notes, *wordings]
    )

    task = find_task_file(folder, client, settings)
    has_training_rows = fitness.checked.trained > 0
    can_try_task = has_training_rows and not fitness.problems  # a faulty table is reported without loading the task
    if can_try_task and task is not None and task_needs_torch(task):
        require_extra("client")
    site = None
    # A model that is fitted from sums has no task to load, so its site is always opened.
    if can_try_task or task is None:
        site = open_site(settings, SiteAccess(client, folder, cache, holdout_key=holdout_key), task)
    findings = check_table(fitness, client, settings, site, size_warning)
    preflight = None
    if findings.fits:
        preflight = run_preflight(client, folder, settings, task, cache, is_table_judged=True)

    # A preflight that could not run here, with the outcome "not run", does not make the table fail.
    is_refused = preflight is not None and preflight.outcome == "refused"
    fits = findings.fits and not is_refused
    report = findings.to_json() | {"fits": fits, "preflight": None}
    location = client.data if in_bucket(client.data) else source  # name a bucket's URL, and not its download
    *lines, _verdict_without_preflight = describe_findings(findings, location)
    if fitness.detection is not None:
        file_summaries = summarise_files(fitness.detection, Path(location).name, declaration_of(source))
        report["files"] = file_summaries
        lines = [*file_summaries, *lines]
    if preflight is not None:
        report["preflight"] = preflight.to_json()
        lines += preflight.describe()
    if settings.has_made_up_rows:
        report["made_up_rows"] = True
        lines.append(Notice("made-up-rows", "These rows are made up, so the check says nothing about real data.").line)
    lines.append(describe_verdict(fits, location, settings.name))
    return report, lines


def _check_task(
    path: Path, client: ClientSettings, settings: FederationSettings, cache: Path
) -> tuple[dict[str, Any], list[str]]:
    """Return the findings on a task without a schema. The preflight is the only check, so it must run and pass."""
    folder = path.resolve().parent
    preflight = run_preflight(client, folder, settings, find_task_file(folder, client, settings), cache)
    if preflight is None:  # the study trains no task either, so nothing can be checked
        raise SettingsError(settings.name, ["table: is missing: there is no agreed schema to check against"])
    fits = preflight.outcome == "passed"
    report = {"client": client.id, "federation": settings.name, "fits": fits, "preflight": preflight.to_json()}
    state = "ready" if fits else "not ready"
    verdict = f"{client.id} is {state} for {settings.name}; nothing was sent"
    return report, [*preflight.describe(), verdict]


def _write_declaration(path: Path, declared: FileFormat, table: str) -> None:
    """Write a table's file format into a client.toml as its `[file]` section, and print that section."""
    text = update_declaration(path.read_bytes().decode("utf-8-sig"), declared, table)
    with replacing(path.resolve()) as draft:
        draft.write_bytes(text.encode())
        shutil.copymode(path, draft)
    section = place_headings(format_declaration(declared), table)
    click.echo(escape_invisible(f"updated {path}:\n\n{section}"), err=True)
