"""The console pages on which the coordinator derives a new study from an earlier one."""

from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from flask import Blueprint, abort, request, url_for
from werkzeug.datastructures import MultiDict
from werkzeug.wrappers import Response

from fedbucket.protocol.consortium.records import Members
from fedbucket.protocol.errors import FedbucketError, RequestError, SettingsError, StoreError
from fedbucket.protocol.keys import consortium_of
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings, flatten_settings
from fedbucket.protocol.settings.tables.rules import rules_of
from fedbucket.protocol.stores import Store
from fedbucket.studies.members.membership import find_consortium
from fedbucket.studies.propose.changes import parse_value
from fedbucket.studies.propose.preparation import FromStudy, PreparedStudy, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest
from fedbucket.ui.console import proposals
from fedbucket.ui.console.derived_inputs import drop_inputs, list_inputs
from fedbucket.ui.console.mistakes import describe_mistake
from fedbucket.ui.console.pages import current_party, read_field, render
from fedbucket.ui.console.typed_numbers import format_number, parse_count, parse_positive

pages = Blueprint("derived_study", __name__)


@dataclass(frozen=True)
class _PostedForm:
    fields: MultiDict[str, str]


@pages.get("/studies/<name>/derive")
def start(name: str) -> str:
    """Ask how a new study should differ from the study `name`. After Back, the form has what was last posted."""
    form_id = proposals.read_form_id()
    posted = current_party().kept.find(_PostedForm, form_id)
    return _render_form(name, form_id, posted.fields if posted else MultiDict())


@pages.post("/studies/<name>/derive")
def check(name: str) -> str | tuple[str, int]:
    """Preview the changes. Nothing is published."""
    store, members = _open_consortium(name)
    form_id = proposals.read_form_id()
    current_party().kept.put(form_id, _PostedForm(request.form))
    if read_field("edit"):  # the preview's button that returns to the form
        return _render_form(name, form_id, request.form)
    try:
        prepared = _prepare(store, members, name)
        changes = prepared.derivation.changes if prepared.derivation else None
        addresses = (url_for("derived_study.propose", name=name), url_for("derived_study.check", name=name))
        form_address = url_for("derived_study.start", name=name, form=form_id)
        fields = list(request.form.items(multi=True))
        return proposals.render_preview(store, prepared, addresses, form_address, fields, changes)
    except StoreError:
        raise  # the bucket failed, which is not a mistake in the form
    except (FedbucketError, ValueError) as error:
        return _render_form(name, form_id, request.form, describe_mistake(error)), HTTPStatus.UNPROCESSABLE_ENTITY


@pages.post("/studies/<name>/propose")
def propose(name: str) -> Response | tuple[str, int]:
    """Publish the derived study that was shown."""
    store, members = _open_consortium(name)
    with current_party().changing:
        try:
            return proposals.publish_previewed(store, _prepare(store, members, name))
        except SettingsError as error:
            return _render_form(name, proposals.read_form_id(), request.form, describe_mistake(error)), 409


def _render_form(name: str, form_id: str, form: MultiDict[str, str], error: str | None = None) -> str:
    store, members = _open_consortium(name)
    earlier = read_settings(store, name)
    table = earlier.table
    return render(
        "derive.html",
        name=name,
        address=url_for("derived_study.start", name=name, form=form_id),
        form_id=form_id,
        form=form,
        earlier=earlier,
        members=members,
        inputs=list_inputs(table),
        has_fixed_rounds=table is not None and rules_of(table).fixed_rounds(table) is not None,
        error=error,
    )


def _open_consortium(name: str) -> tuple[Store, Members]:
    consortium = consortium_of(name)
    if consortium is None:
        abort(404, "Only a consortium's study can be the basis of another.")
    store = current_party().open_study(name)
    return store, find_consortium(store, consortium)


def _prepare(store: Store, members: Members, name: str) -> PreparedStudy:
    """Return the study that the posted form derive.html asks for."""
    if not read_field("new_name"):
        raise RequestError("name", "is missing")
    # The form has its own fields for some settings, and a box "other settings" for lines of SETTING=VALUE.
    field_values = _read_numbers()
    other_settings = proposals.read_other_settings(read_field("settings").splitlines())
    texts = {"name": read_field("new_name"), "study.purpose": read_field("purpose")}
    _require_consistent_fields(texts | field_values, other_settings)
    included = proposals.read_included()
    study_request = StudyRequest(
        name=read_field("new_name"),
        purpose=read_field("purpose") or None,
        changes=_read_inputs(read_settings(store, name)) | field_values | other_settings,
        without=[client for client in members.signing_keys if client not in included],
        including=included,  # restores selected members that the earlier study left out
    )
    return prepare_study(FromStudy(store, members, name), study_request)


def _read_numbers() -> dict[str, Any]:
    """Return the typed ε and number of rounds, by the paths of their settings."""
    numbers: dict[str, Any] = {}
    if read_field("privacy.epsilon"):
        numbers["privacy.epsilon"] = parse_positive("epsilon", read_field("privacy.epsilon"))
    if read_field("rounds"):
        numbers["rounds"] = parse_count("rounds", read_field("rounds"))
    return numbers


def _read_inputs(earlier: FederationSettings) -> dict[str, Any]:
    """Return the settings that remove the unticked inputs. The form refers to the inputs by position."""
    if earlier.table is None or not read_field("has_inputs"):  # a browser posts nothing for unticked boxes
        return {}
    ticked = request.form.getlist("inputs")
    inputs = list_inputs(earlier.table)
    return drop_inputs(earlier.table, [name for position, name in enumerate(inputs) if str(position) not in ticked])


def _require_consistent_fields(field_values: dict[str, Any], other_settings: dict[str, Any]) -> None:
    """Raise RequestError if a line under "other settings" contradicts one of the form's own fields."""
    # The roster, "client", is not validated yet, and flattening a malformed one could fail.
    values = flatten_settings({path: value for path, value in other_settings.items() if path != "client"})
    for path, value in field_values.items():
        if not value or path not in values:
            continue
        text = value if isinstance(value, str) else format_number(value)
        if values[path] not in (value, parse_value(text)):  # the name "2" agrees with both "2" and 2
            raise RequestError("other_settings", f"{path} is given twice, as {text} and as {values[path]}")
