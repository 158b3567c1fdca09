"""The console pages on which the coordinator designs, previews and proposes a table study of any kind.

The study's columns come from a *source*: an earlier study or an uploaded file. Each request posts the whole form, and
the console keeps its last version for the browser's Back. A table's *label* is the name under which the members have
offered it, or "" for the table that they joined with.
"""

from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

from flask import Blueprint, abort, request, url_for
from werkzeug.datastructures import MultiDict
from werkzeug.wrappers import Response

from fedbucket.protocol.consortium.offers import Offer, read_offers, select_offers
from fedbucket.protocol.consortium.records import Members, list_studies
from fedbucket.protocol.errors import FedbucketError, RequestError, SettingsError, StoreError
from fedbucket.protocol.keys import study_name
from fedbucket.protocol.settings import Table, check_identifier
from fedbucket.protocol.settings.optional_masks import are_masks_optional
from fedbucket.protocol.settings.tables.cohort import describe_criteria
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.shared_folder import open_shared
from fedbucket.studies.members.membership import find_consortium, list_consortiums
from fedbucket.studies.monitor.overview import StudyDetails
from fedbucket.studies.propose.derivation import read_final_model, read_study
from fedbucket.studies.propose.preparation import FromDraft, PreparedStudy, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest
from fedbucket.table_models.proposals.defaults import can_mask
from fedbucket.tables.rows.sizes import choose_declared_size
from fedbucket.ui.console import form_choices, proposals, study_source
from fedbucket.ui.console.mistakes import describe_mistake
from fedbucket.ui.console.pages import current_party, read_field, render
from fedbucket.ui.console.study import explain_no_scoring
from fedbucket.ui.console.study_form import StudyForm
from fedbucket.ui.console.study_source import DraftSource
from fedbucket.wording import series

pages = Blueprint("new_study", __name__)

# The form's own fields determine these settings, so "other settings" may not name them.
_SET_BY_FIELDS = ("name", "privacy.epsilon", "privacy.mechanism", "privacy", "study.purpose", "table.model", "table")
_INDEPENDENT_OF_COLUMNS = ["kind", "purpose", "included", "privacy", "epsilon", "new_name", "settings", "score"]
_INDEPENDENT_OF_COLUMNS += ["method", "event_rate", "per_site", "site_effects", "no_pairs", "no_site_effects"]


@dataclass(frozen=True)
class _Consortium:
    store: Store
    members: Members

    @cached_property
    def studies(self) -> list[StudyDetails]:
        return proposals.list_consortium_studies(self.members.consortium)

    @cached_property
    def offers(self) -> list[Offer]:
        return read_offers(self.store, self.members)


@dataclass(frozen=True)
class _PostedForm:
    source: DraftSource
    fields: MultiDict[str, str]


@pages.get("/new")
def start() -> str:
    """Show the form for the earlier study with the most columns; without an earlier study, ask for a file."""
    store = open_shared(current_party().source)
    names = list_consortiums(store)
    is_consortium_known = len(names) == 1 or bool(request.args.get("consortium"))
    if not is_consortium_known:
        return render("choose_consortium.html", consortiums=names)
    consortium = _open_consortium()
    posted = current_party().kept.find(_PostedForm, request.args.get("form", ""))
    if posted is not None:
        return _render_form(consortium, posted.source, posted.fields)
    table_studies = study_source.list_schemas(consortium.studies)
    source = _read_source(consortium)
    if source is None and table_studies:
        source = study_source.from_study(study_source.choose_widest(table_studies))
    return _render_form(consortium, source)


@pages.post("/new")
def check() -> str | tuple[str, int]:
    """Take an upload, return to the form, or show the study as its members will see it. Nothing is published."""
    consortium = _open_consortium()
    source = None
    try:
        if "upload" in request.files:
            return _render_form(consortium, study_source.from_upload(request.files["upload"], consortium.members))
        source = _require_source(consortium)
        if _may_have_other_columns(source):
            page = _render_other_table(consortium)
            if page is not None:
                return page, 422
        if read_field("copy_criteria"):
            return _render_form(consortium, source, form_choices.with_criteria_of(source, request.form))
        # The buttons "Edit", "Add a criterion" and "Add an interaction" lead back to the form.
        if read_field("edit") or read_field("add") or read_field("add_interaction"):
            return _render_form(consortium, source, request.form)

        name = read_field("new_name") or _suggest_name(consortium)
        prepared = _prepare(consortium, source, name)
        publish_url = url_for("new_study.propose")
        edit_url = url_for("new_study.check")
        fields = [(key, value) for key, value in request.form.items(multi=True) if key != "new_name"]
        # `chosen_name` is published. `new_name` is what the user typed, possibly nothing, for a return to the form.
        fields += [("chosen_name", name), ("new_name", read_field("new_name"))]
        form_id = proposals.read_form_id()
        current_party().kept.put(form_id, _PostedForm(source, request.form))
        form_address = _locate_form(consortium, source, form_id)
        return proposals.render_preview(consortium.store, prepared, (publish_url, edit_url), form_address, fields)
    except StoreError:
        raise
    except (FedbucketError, ValueError) as error:
        return _render_form(consortium, source, request.form, describe_mistake(error)), 422


@pages.post("/new/propose")
def propose() -> Response | tuple[str, int]:
    """Publish the study that was shown."""
    consortium = _open_consortium()
    source = _require_source(consortium)
    with current_party().changing:  # a lock, so that the two requests of a double click run in turn
        try:
            prepared = _prepare(consortium, source, read_field("chosen_name"))
            return proposals.publish_previewed(consortium.store, prepared)
        except SettingsError as error:
            return _render_form(consortium, source, request.form, describe_mistake(error)), 409


def _open_consortium() -> _Consortium:
    store = open_shared(current_party().source)
    return _Consortium(store, find_consortium(store, request.values.get("consortium") or None))


def _require_source(consortium: _Consortium) -> DraftSource:
    source = _read_source(consortium)
    if source is None:
        abort(400, "Start again from New study.")
    return source


def _read_source(consortium: _Consortium) -> DraftSource | None:
    """Return the uploaded draft in the form's hidden field, or the earlier study that the request names, or None."""
    if read_field("draft"):
        return study_source.parse_uploaded_draft(read_field("draft"))
    study = request.values.get("source")
    if study:
        return study_source.from_study(read_study(consortium.store, consortium.members, study))
    return None


def _render_form(
    consortium: _Consortium,
    source: DraftSource | None,
    form: MultiDict[str, str] | None = None,
    error: str | None = None,
) -> str:
    """Return the form's page, with the values in `form` or else the defaults. Without a source, it asks for one."""
    form_id = proposals.read_form_id()
    values = {
        "address": _locate_form(consortium, source, form_id),
        "members": consortium.members,
        "schemas": study_source.list_schemas(consortium.studies),
        "error": error,
    }
    if source is None:
        return render("new_study.html", source=None, **values)
    if form is None:
        form = form_choices.fill_defaults(source)
        form.setlist("included", list(consortium.members.signing_keys))  # the ids of all members
    if request.method == "POST":
        current_party().kept.put(form_id, _PostedForm(source, form))

    validatable_studies = []
    for details in consortium.studies:
        if details.study.state == "finished" and details.settings and explain_no_scoring(details.settings) is None:
            validatable_studies.append(details.settings)
    criteria = zip(form.getlist("column"), form.getlist("condition"), form.getlist("value"), strict=False)
    interactions = zip(form.getlist("first"), form.getlist("second"), strict=False)
    return render(
        "new_study.html",
        source=source,
        form=form,
        form_id=form_id,
        earlier_criteria=describe_criteria(source.schema.include) if source.earlier else None,
        choices=form_choices,
        offers=consortium.offers,
        models=validatable_studies,
        criteria=list(criteria),
        interactions=list(interactions),
        **values,
    )


def _locate_form(consortium: _Consortium, source: DraftSource | None, form_id: str) -> str:
    """Return the URL that shows a form as it was last posted, or else with the source's defaults."""
    study = source.earlier.name if source and source.earlier else None
    return url_for("new_study.start", consortium=consortium.members.consortium, source=study, form=form_id)


def _suggest_name(consortium: _Consortium) -> str:
    kind = read_field("kind")
    prefix = consortium.members.consortium
    existing_studies = set(list_studies(consortium.store, prefix))
    name = kind
    number = 1
    while study_name(prefix, name) in existing_studies:
        number += 1
        name = f"{kind}-{number}"
    return name


def _prepare(consortium: _Consortium, source: DraftSource, name: str) -> PreparedStudy:
    """Return the study that the posted form asks for; raises FedbucketError."""
    store = consortium.store
    members = consortium.members
    form = StudyForm(request.form, source, _read_schema_to_validate(consortium))
    analysis = form.read_analysis(partial(read_final_model, store, members))
    included = proposals.read_included()
    _check_name(name)
    purpose = _read_purpose()
    changes = {
        **form.list_kept_settings(),
        "privacy": form.read_privacy(),
        **_keep_earlier_sizes(source, members, included),
        **_read_other_settings(),
    }
    if "table.link" not in changes:
        changes |= form.read_link()
    # Turn secure aggregation off if this study cannot use it. That is unnecessary if the draft marks it as optional,
    # because a conflict then turns it off automatically.
    masked: bool | None = None  # None keeps the default
    if not can_mask(len(included), form.is_per_site) and not are_masks_optional(source.draft, changed=()):
        masked = False

    study_request = StudyRequest(
        name,
        purpose,
        changes,
        without=[client for client in members.signing_keys if client not in included],
        masked=masked,
        analysis=analysis,
        event_rate=form.event_rate,
        scope=form.read_scope(),
        table=_read_table_label(consortium, source, included),
    )
    basis = FromDraft(store, members, form.narrow_draft(), earlier=source.earlier)
    return prepare_study(basis, study_request)


def _read_schema_to_validate(consortium: _Consortium) -> Table | None:
    """Return the schema of the study whose model is to be validated; None if the form names no such study."""
    study = read_field("validated")
    # Instead of a study, the field may select a published risk score or a column of predictions.
    if read_field("kind") != "validation" or study in (form_choices.SCORE, form_choices.COLUMN):
        return None
    return read_study(consortium.store, consortium.members, study).table


def _check_name(name: str) -> None:
    try:
        check_identifier(name)
    except SettingsError:
        raise RequestError("name", f"expected lower-case letters, digits and hyphens, got {name!r}") from None


def _read_purpose() -> str:
    if not read_field("purpose"):
        raise RequestError("purpose", "is missing: say why the study is run, for the people who approve it")
    return read_field("purpose")


def _read_table_label(consortium: _Consortium, source: DraftSource, included: list[str]) -> str:
    """Return the chosen table's label; raises RequestError if a member lacks the table, or its columns may differ."""
    label = read_field("table")
    offer_by_client = select_offers(consortium.offers, label)
    missing = [client for client in included if client not in offer_by_client]
    needs_offer = label != ""  # every member has the table that it joined with
    if needs_offer and missing:
        problem = f"{label!r} is not offered by {series(missing)}: ask for an offer, or untick them"
        raise RequestError("table", problem, related=["included"])
    if _may_have_other_columns(source):
        problem = (
            f"these are the columns of {_name_table(source.table_label)}, not of {_name_table(label)}. Upload a draft "
            "with that table's columns, or tick that both tables have the same columns"
        )
        raise RequestError("table", problem)
    return label


def _may_have_other_columns(source: DraftSource) -> bool:
    """Return whether the chosen table is not the source's table, unless the user has ticked "same columns"."""
    return not source.is_about(read_field("table")) and not read_field("same_columns")


def _name_table(label: str) -> str:
    return repr(label) if label else "the default table"


def _render_other_table(consortium: _Consortium) -> str | None:
    """Return the form again, with the columns of the newly chosen table. Return None if no study has used the table."""
    label = read_field("table")
    studies = []
    for settings in study_source.list_schemas(consortium.studies):
        if settings.study:
            study_label = settings.study.table or ""  # the form's label for the default table is empty
            if study_label == label:
                studies.append(settings)
    if not studies:
        return None
    source = study_source.from_study(study_source.choose_widest(studies))
    form = form_choices.fill_defaults(source)
    # Keep the user's entries that do not depend on the columns.
    for key in _INDEPENDENT_OF_COLUMNS:
        form.poplist(key)
        form.update((key, value) for value in request.form.getlist(key))
    message = f"The form now has the columns of {_name_table(label)}. Choose the rows and the analysis again."
    return _render_form(consortium, source, form, message)


def _read_other_settings() -> dict[str, Any]:
    changes = proposals.read_other_settings(read_field("settings").splitlines())
    repeated = [path for path in changes if path in _SET_BY_FIELDS]
    if repeated:
        raise RequestError("other_settings", f"{repeated[0]} has a field of its own in this form")
    return changes


def _keep_earlier_sizes(source: DraftSource, members: Members, included: list[str]) -> dict[str, int]:
    """Return settings that keep each member's number of examples from the earlier study, if it exceeds its card's.

    The *card* is the file with which a member joined. Its number describes only the member's default table, so nothing
    is kept if either study uses another table.
    """
    if source.earlier is None or source.table_label or read_field("table"):
        return {}
    sizes = {}
    for member in members.members:
        entry = source.earlier.entry(member.id)
        if member.id not in included or entry is None:
            continue
        examples_on_card = member.examples or 0
        if entry.examples <= examples_on_card:
            continue
        size = entry.examples
        if source.earlier.uses_dp and not source.earlier.uses_sums:  # an older network declared fewer than all rows
            size = choose_declared_size(member.examples, size, has_table=True)
        sizes[f"client.{member.id}.examples"] = size
    return sizes
