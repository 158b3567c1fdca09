"""Shared steps of the coordinator's forms: reading further settings, the preview, and publishing."""

import secrets
from collections.abc import Sequence
from typing import Any

from flask import request
from werkzeug.wrappers import Response

from fedbucket.protocol.consortium.records import list_studies
from fedbucket.protocol.errors import DifferentContent, RequestError, SettingsError
from fedbucket.protocol.keys import consortium_of
from fedbucket.protocol.privacy.earlier_training import trace_origins
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.studies.approve.review_summary import summarize_study
from fedbucket.studies.approve.study_text import describe_study
from fedbucket.studies.monitor.overview import StudyDetails
from fedbucket.studies.monitor.spending import TableSpending, sum_spending
from fedbucket.studies.propose import proposing
from fedbucket.studies.propose import start as starting
from fedbucket.studies.propose.changes import SettingChange, parse_value
from fedbucket.studies.propose.duration import describe_delays
from fedbucket.studies.propose.initial_weights import find_origin, warn_of_trained_weights
from fedbucket.studies.propose.preparation import PreparedStudy
from fedbucket.ui.console.pages import current_party, read_field, render, require_shown, see_page
from fedbucket.ui.console.surveys import survey_bucket
from fedbucket.ui.console.typed_numbers import is_fraction, parse_number

_FORM_ID_BYTES = 9


def read_form_id() -> str:
    """Return the key under which the requested form is kept. A form that is opened afresh gets a new one."""
    return request.values.get("form") or secrets.token_urlsafe(_FORM_ID_BYTES)


def read_other_settings(lines: Sequence[str]) -> dict[str, Any]:
    """Return the values of lines such as round.deadline=2h, by path; raises RequestError."""
    changes: dict[str, Any] = {}
    for line in lines:
        if not line.strip():
            continue
        path, equals, value = line.partition("=")
        if not equals:
            raise RequestError("other_settings", f"expected SETTING=VALUE, such as round.deadline=2h, got {line!r}")
        path = path.strip()
        value = value.strip()
        parsed = parse_number("other_settings", value) if is_fraction(value) else parse_value(value)
        earlier_value = changes.get(path, parsed)
        if earlier_value != parsed:  # a setting may be repeated only with the same value
            raise RequestError("other_settings", f"{path} is given twice, as {changes[path]} and as {parsed}")
        changes[path] = parsed
    return changes


def read_included() -> list[str]:
    """Return the ticked members; raises RequestError if there is none."""
    included = request.form.getlist("included")
    if not included:
        raise RequestError("included", "tick at least one")
    return included


def list_consortium_studies(consortium: str) -> list[StudyDetails]:
    """Return a consortium's studies, as the overview reads them."""
    studies = survey_bucket(current_party()).studies
    return [details for details in studies if consortium_of(details.study.federation) == consortium]


def render_preview(
    store: Store,
    prepared: PreparedStudy,
    addresses: tuple[str, str],
    form_address: str,
    fields: Sequence[tuple[str, str]],
    changes: Sequence[SettingChange] | None = None,
) -> str:
    """Return the study as its members will see it, with its forecasts; raises if it could not be published.

    Args:
        addresses: two URLs to which the page can post `fields`. The first publishes the study, the second edits it.
        form_address: the URL that shows the filled form. Back and Reload lead there.
        fields: the submitted form's names and values, which the page repeats as hidden fields.
        changes: for a study that is based on an earlier one, the settings that differ.
    """
    settings = prepared.settings
    consortium = consortium_of(settings.name) or ""
    if settings.name in list_studies(store, consortium):
        raise RequestError("name", f"{settings.name} exists already: choose another")
    problem = starting.describe_learned_columns(settings)
    if problem:
        raise SettingsError(settings.name, [problem])
    # The page adds its own CSRF token. Browsers send line breaks as CR LF, and `render` would escape the CR.
    hidden_fields = [(key, value.replace("\r\n", "\n")) for key, value in fields if key != "csrf"]
    notes = [*prepared.notes, starting.describe_absences(settings), *describe_delays(settings).values()]
    origin = find_origin(store, prepared)
    earlier_training = trace_origins(store, settings, origin)
    prepared = prepared.with_notices(warn_of_trained_weights(store, settings, origin))
    if origin is not None:
        notes.append(f"Training starts from {origin.in_words}.")
    return render(
        "proposal.html",
        settings=settings,
        summary=summarize_study(settings, prepared.notices),
        sections=describe_study(settings, brief=False, earlier=earlier_training),
        changes=changes,
        notes=notes,
        precision=prepared.precision,
        spending=_add_to_spending(settings, list_consortium_studies(consortium)),
        is_weaker=any(notice.code == "weaker-protection" for notice in prepared.notices),
        facts=proposing.list_facts_to_confirm(settings),
        addresses=addresses,
        address=form_address,
        fields=hidden_fields,
    )


def publish_previewed(store: Store, prepared: PreparedStudy) -> Response:
    """Publish a study if it matches the preview and the required boxes are ticked. A repeat changes nothing."""
    settings = prepared.settings
    require_shown(settings.name, settings.sha256)
    prepared.check_protection(allow_weaker=bool(read_field("allow_weaker")))
    try:
        proposing.publish(store, settings, prepared.model, find_origin(store, prepared))
    except DifferentContent as error:
        problem = f"another study has taken the name {settings.name}, so nothing was proposed. Check this one again"
        raise RequestError("name", f"{problem}, under another name") from error
    return see_page("coordinator.show_proposed", name=settings.name)


def _add_to_spending(settings: FederationSettings, studies: Sequence[StudyDetails]) -> TableSpending | None:
    """Return the privacy spending on the new study's table, with that study included."""
    table_name = settings.study.table if settings.study else None
    for spending in sum_spending(studies, settings):
        if spending.table == table_name:
            return spending
    return None
