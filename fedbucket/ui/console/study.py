"""A study's console pages, for members and for the coordinator: its progress, its report and its downloads."""

import io
from typing import Any
from zipfile import ZIP_DEFLATED, ZipFile

from flask import Blueprint, Response, send_file

from fedbucket.aggregator.diagnostics.inspection import Status
from fedbucket.files import private_scratch
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.comparison import guess_mask_metric, metric_order
from fedbucket.protocol.errors import NotFound, StoreError, UpgradeNeeded
from fedbucket.protocol.keys import consortium_of
from fedbucket.protocol.privacy.earlier_training import read_earlier_training
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.content.decisions import describe_own_decision, describe_standing
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.content.study_notices import list_study_notices
from fedbucket.reports.render.page import describe_page
from fedbucket.reports.render.serving import render_recorded
from fedbucket.reports.runs import export
from fedbucket.reports.runs.lookup import model_file
from fedbucket.reports.runs.watch import View, Watch, choose_poll_interval
from fedbucket.studies.approve.review_notices import warn_of_custom_code
from fedbucket.studies.approve.review_summary import name_kind
from fedbucket.studies.approve.study_text import describe_study
from fedbucket.studies.members.member_access import (
    can_withdraw,
    is_waiting,
    open_member,
    read_own_decision,
    study_store,
)
from fedbucket.studies.monitor.overview import StudyDetails, describe_rejections, read_details, read_own_part
from fedbucket.studies.monitor.status_text import describe_void_rounds, list_notes, name_state
from fedbucket.studies.monitor.study_state import derive_state
from fedbucket.studies.propose.start import count_initial_weights
from fedbucket.ui.console.client_health import ClientState, describe_client
from fedbucket.ui.console.pages import current_party, render, render_document, show_document
from fedbucket.wording import capitalize_first, duration, label, metric

pages = Blueprint("study", __name__)


def explain_no_scoring(settings: FederationSettings) -> str | None:
    """Return why the console cannot score with a study's result; None if it can."""
    table = settings.table
    has_only_curves = table is not None and table.has_only_curves
    if not kind_of(settings).has_model or has_only_curves:
        return "This study has results, but no model to score with."
    if settings.is_external:
        return "This model needs your own code: download its weights, and open them with the safetensors library."
    has_custom_task = settings.study is not None and settings.study.task_sha256
    if table is None or has_custom_task:
        return "This model needs its task's code: download it, and open it with fedbucket.load(FILE, TASK)."
    if table.encoder is not None:
        return "Scoring images or text needs the command `fedbucket predict`."
    return None


@pages.get("/studies/<name>")
def show(name: str) -> str | tuple[str, int]:
    """Show a study's report if it has results, and otherwise its progress."""
    return _show(name, prefers_report=True)


@pages.get("/studies/<name>/details")
def show_details(name: str) -> str | tuple[str, int]:
    """Show a study's decisions, terms and files. The page refreshes itself until the study has ended."""
    return _show(name, prefers_report=False)


def read_recorded(name: str) -> Recorded:
    """Return a study's records, from the bucket in which this party reads it."""
    summary, rounds = read_bucket(current_party().open_study(name), name)
    return Recorded(summary, rounds, scores={})


def _show(name: str, prefers_report: bool) -> str | tuple[str, int]:
    """Return a study's report or progress. An unreadable study gets a page on which a member can still leave it."""
    party = current_party()
    is_member_study = party.is_member and bool(consortium_of(name))
    member = open_member(party.client_file) if is_member_study else None
    decision = read_own_decision(member, name) if member else None
    own_part = {"decision": decision, "can_withdraw": member is not None and can_withdraw(member, name)}
    try:
        progress = _read_progress(name)
        if prefers_report and progress["has_results"]:
            page = describe_page(read_recorded(name))
            return render_document(
                "result.html",
                name=name,
                no_scoring=progress["no_scoring"],
                can_personalize=progress["can_personalize"],
                **page,
            )
        decision_text = None
        if member and decision:
            decision_text = _describe_decision(decision, member.id, progress["status"])
        return render("study.html", name=name, decision_text=decision_text, **own_part, **progress)
    except UpgradeNeeded as error:
        if not is_member_study:
            raise
        return render_newer_study(name, error)
    except NotFound:  # this is a StoreError too, but does not mean that the bucket is unreachable
        raise
    except (StoreError, OSError) as error:  # a member can still withdraw
        return render("unreachable.html", name=name, error=str(error), **own_part), 503


def _describe_decision(decision: str, member: str, status: Status) -> str:
    text = describe_own_decision(decision, is_outsider=member in status.started_without)
    counts_as_approved = any(
        standing.client == member and standing.state == "approved" for standing in status.decisions
    )
    if decision == "withdrawn" and counts_as_approved and not status.finished:
        return f"{text}; the coordinator has not been informed yet, and still counts your approval"
    return text


def render_newer_study(name: str, error: UpgradeNeeded) -> str:
    """Return the page of a study that needs a later version. The member can still decline it or withdraw from it."""
    member = open_member(current_party().client_file)
    decision = read_own_decision(member, name)
    # `concerns` is false only if the study's roster is known and lacks this member.
    owes_decision = decision == "undecided" and error.concerns(member.id)
    can_decide = owes_decision and is_waiting(study_store(member, name), name)
    own_part = {"decision": decision, "is_open": can_decide, "can_withdraw": can_withdraw(member, name)}
    return render("newer.html", name=name, reason=str(error), digest=error.settings_sha256, **own_part)


def _read_progress(name: str) -> dict[str, Any]:
    """Return the values of the template study.html."""
    party = current_party()
    store = party.open_study(name)
    settings = read_settings(store, name)
    view = Watch(store, name, run=None).poll()
    status = view.status
    details = read_details(store, name, client=None)
    rejected_updates = {}
    if party.is_member:
        own_part = read_own_part(party.client_file, store, name)
        rejected_updates = own_part.rejected
        status = own_part.correct(status)
    notices = [
        *list_study_notices(settings, weights=count_initial_weights(store, settings)),
        *warn_of_custom_code(settings),
    ]
    client_state = None
    if party.is_member and not status.finished:
        client_state = _describe_own_client(details)
    sections = {}
    if settings.in_consortium:
        earlier = read_earlier_training(store, settings)
        sections = {"Warnings": notices, **describe_study(settings, brief=True, earlier=earlier)}

    return {
        "settings": settings,
        "status": status,
        "state": derive_state(status),
        "result": details.study.result,
        "client_state": client_state,
        "notes": [*list_notes(status), *describe_rejections(rejected_updates), *_describe_progress(view)],
        "standings": {
            standing.client: describe_standing(standing, status.started_without) for standing in status.decisions
        },
        "answers": {answer.client: answer for answer in status.answers},
        "name_state": name_state,
        "sections": sections,
        "has_results": details.has_results,
        "kind": name_kind(settings),
        "has_model": kind_of(settings).has_model,
        "no_scoring": explain_no_scoring(settings) or _explain_no_model(status),
        "can_personalize": kind_of(settings).can_personalize,
        "pause": None if status.finished else 2 * choose_poll_interval(store),  # seconds between the page's refreshes
    }


def _explain_no_model(status: Status) -> str | None:
    outcome = status.outcome
    if outcome is None or (outcome.learned and outcome.fitted and not outcome.problem):
        return None
    return "The study ended without a fitted model, so there is nothing to score with."


def _describe_own_client(details: StudyDetails) -> ClientState:
    party = current_party()
    member = None
    if consortium_of(details.study.federation):
        member = open_member(party.client_file)
    return describe_client(party, member, [details])


def _describe_progress(view: View) -> list[str]:
    if view.status.finished or view.status.waiting:
        return []
    latest_metrics: dict[str, float] = {}
    for round_metrics in view.metrics.values():
        latest_metrics.update(round_metrics)
    names = metric_order(latest_metrics, guess_mask_metric(latest_metrics))
    lines = [f"Latest {label(name)}: {metric(name, latest_metrics[name])}." for name in names]
    lines += [f"{capitalize_first(line)}." for line in describe_void_rounds(view.status)]
    if view.privacy:
        lines.append(f"A site that answered every round has spent {view.privacy}.")
    if view.left is not None:
        lines.append(f"About {duration(view.left)} left at the current pace.")
    return lines


@pages.get("/studies/<name>/report")
def report(name: str) -> str:
    """Show the page of `fedbucket report`."""
    return show_document(render_recorded(read_recorded(name)), name)


@pages.get("/studies/<name>/report.html")
def download_report(name: str) -> Response:
    """Send the report as one file."""
    return _attach(render_recorded(read_recorded(name)).encode(), f"{name}-report.html")


@pages.get("/studies/<name>/model.safetensors")
def download_model(name: str) -> Response:
    """Send the newest global model."""
    return _attach(model_file(current_party().source, name), f"{name}.safetensors")


@pages.get("/studies/<name>/results.zip")
def download_results(name: str) -> Response:
    """Send the CSV and JSON files of `fedbucket export`."""
    records = read_recorded(name)
    content = io.BytesIO()
    with private_scratch() as folder, ZipFile(content, "w", ZIP_DEFLATED) as archive:
        export.to_csv(records, folder)
        export.to_json(records, folder)
        for path in sorted(folder.iterdir()):
            archive.write(path, path.name)
    return _attach(content.getvalue(), f"{name}-results.zip")


def _attach(content: bytes, file_name: str) -> Response:
    return send_file(io.BytesIO(content), "application/octet-stream", as_attachment=True, download_name=file_name)
