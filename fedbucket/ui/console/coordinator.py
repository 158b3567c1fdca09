"""The coordinator's console pages: the overview, stopping a study, and deriving a new study from an earlier one."""

from http import HTTPStatus
from typing import Any

from flask import Blueprint, abort, request, url_for

from fedbucket.protocol.consortium.records import Members
from fedbucket.protocol.errors import ConsentRefused, FedbucketError, RequestError, StoreError
from fedbucket.protocol.keys import consortium_of
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import flatten_settings
from fedbucket.protocol.stores import Store
from fedbucket.studies.members.membership import find_consortium
from fedbucket.studies.monitor.stopping import describe_ending, format_stop_question, stop_federation
from fedbucket.studies.propose.changes import parse_value
from fedbucket.studies.propose.preparation import FromStudy, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest
from fedbucket.ui.console import proposals
from fedbucket.ui.console.pages import current_party, read_field, render, render_notice
from fedbucket.ui.console.study_rows import list_rows, read_order
from fedbucket.ui.console.surveys import survey_bucket

pages = Blueprint("coordinator", __name__)

_SETTING_BY_FIELD = {
    "new_name": "name",
    "purpose": "study.purpose",
    "privacy.epsilon": "privacy.epsilon",
    "rounds": "rounds",
}


@pages.get("/")
def overview() -> str:
    """List the studies and each consortium's members."""
    survey = survey_bucket(current_party())
    order = read_order()
    return render("coordinator.html", survey=survey, rows=list_rows(survey.studies, order), order=order)


@pages.route("/studies/<name>/stop", methods=["GET", "POST"])
def stop(name: str) -> str:
    """Ask whether to stop a study, and stop it."""
    party = current_party()
    store = party.open_study(name)
    with party.changing:  # a lock, so that the two requests of a double click run in turn
        ending = describe_ending(store, name)
        if ending is not None:
            raise ConsentRefused(f"{name} has already ended: {ending}")
        if request.method != "POST":
            return render("stop.html", name=name, question=format_stop_question(name))
        access_error = stop_federation(store, name, party.source)
    outcome = describe_ending(store, name) or "The final model follows at the aggregator's next sweep."
    paragraphs = ["Sites send no new update.", outcome]
    if access_error:
        paragraphs.append(f"The final model could not be committed from here: {access_error}")
    return render_notice(f"Stop of {name} requested", *paragraphs, name=name)


@pages.route("/studies/<name>/derive", methods=["GET", "POST"])
def derive(name: str) -> str | tuple[str, int]:
    """Ask how a new study should differ from the study `name`, and preview the changes. Nothing is published."""
    store, members = _open_consortium(name)
    template_values = {"name": name, "earlier": read_settings(store, name), "members": members}
    if request.method != "POST" or read_field("edit"):  # "edit" is the preview's button that returns to the form
        return render("derive.html", **template_values, error=None)
    try:
        prepared = prepare_study(FromStudy(store, members, name), _read_request(members))
        changes = prepared.derivation.changes if prepared.derivation else None
        publish_url = url_for("coordinator.propose", name=name)
        edit_url = url_for("coordinator.derive", name=name)
        fields = list(request.form.items(multi=True))
        return proposals.render_preview(store, prepared, (publish_url, edit_url), fields, changes)
    except StoreError:
        raise  # the bucket failed, which is not a mistake in the form
    except (FedbucketError, ValueError) as error:
        page = render("derive.html", **template_values, error=proposals.describe_mistake(error))
        return page, HTTPStatus.UNPROCESSABLE_ENTITY


@pages.post("/studies/<name>/propose")
def propose(name: str) -> str:
    """Publish the derived study that was shown."""
    store, members = _open_consortium(name)
    with current_party().changing:
        prepared = prepare_study(FromStudy(store, members, name), _read_request(members))
        return proposals.publish_previewed(store, prepared)


def _open_consortium(name: str) -> tuple[Store, Members]:
    consortium = consortium_of(name)
    if consortium is None:
        abort(404, "Only a consortium's study can be the basis of another.")
    store = current_party().open_study(name)
    return store, find_consortium(store, consortium)


def _read_request(members: Members) -> StudyRequest:
    """Return the request for a derived study, from the posted form derive.html."""
    if not read_field("new_name"):
        raise RequestError("name", "is missing")
    # The form has its own fields for ε and the rounds, and a box "other settings" for lines of SETTING=VALUE.
    lines = []
    for path in ("privacy.epsilon", "rounds"):
        value = read_field(path)
        if value:
            lines.append(f"{path}={value}")
    lines += read_field("settings").splitlines()
    changes = proposals.read_other_settings(lines)
    _require_consistent_fields(changes)
    included = proposals.read_included()
    member_ids = members.signing_keys.keys()
    without = [client for client in member_ids if client not in included]
    return StudyRequest(
        name=read_field("new_name"),
        purpose=read_field("purpose") or None,
        changes=changes,
        without=without,
        including=included,  # restores selected members that the earlier study left out
    )


def _require_consistent_fields(changes: dict[str, Any]) -> None:
    """Raise RequestError if a line under "other settings" contradicts one of the form's own fields."""
    # The roster, "client", is not validated yet, and flattening a malformed one could fail.
    without_roster = {path: value for path, value in changes.items() if path != "client"}
    values = flatten_settings(without_roster)
    for field, path in _SETTING_BY_FIELD.items():
        text = read_field(field)
        if not text or path not in values:
            continue
        # A field may hold a string or a number, so the text "2" agrees with both "2" and 2.
        if values[path] not in (text, parse_value(text)):
            raise RequestError("other_settings", f"{path} is given twice, as {text} and as {values[path]}")
