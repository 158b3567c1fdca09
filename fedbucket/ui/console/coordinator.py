"""The coordinator's console pages: the overview, a study that was just proposed, and stopping a study."""

from dataclasses import dataclass

from flask import Blueprint
from werkzeug.wrappers import Response

from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.public import read_settings
from fedbucket.studies.members.member_access import is_waiting
from fedbucket.studies.monitor import stopping
from fedbucket.ui.console.pages import current_party, render, render_notice, see_page
from fedbucket.ui.console.study_rows import list_rows, read_order
from fedbucket.ui.console.surveys import survey_bucket
from fedbucket.wording import capitalize_first

pages = Blueprint("coordinator", __name__)


@dataclass(frozen=True)
class _RequestedStop:
    """A stop that this console has requested. `access_error` says why it could not commit the final model."""

    access_error: str | None


@pages.get("/")
def overview() -> str:
    """List the studies and each consortium's members."""
    survey = survey_bucket(current_party())
    order = read_order()
    return render("coordinator.html", survey=survey, rows=list_rows(survey.studies, order), order=order)


@pages.get("/studies/<name>/proposed")
def show_proposed(name: str) -> str | Response:
    """Confirm a proposal while it waits for approvals, and afterwards show the study."""
    store = current_party().open_study(name)
    if not is_waiting(store, name):
        return see_page("study.show", name=name)
    next_step = f"It starts when its members have approved it: {', '.join(read_settings(store, name).roster)}."
    return render_notice(f"{name} is proposed", next_step, name=name)


@pages.get("/studies/<name>/stop")
def ask_to_stop(name: str) -> str:
    """Ask whether to stop a study, or show what has become of its stop."""
    party = current_party()
    store = party.open_study(name)
    ending = stopping.describe_ending(store, name)
    requested = party.kept.find(_RequestedStop, name)
    if requested is not None:
        paragraphs = [f"{capitalize_first(stopping.describe_stop(store, name))}."]
        if ending is None and requested.access_error:
            paragraphs.append(stopping.describe_uncommitted(requested.access_error))
        return render_notice(f"Stop of {name} requested", *paragraphs, name=name)
    if ending is not None:
        return render_notice(f"{name} has already ended", f"{capitalize_first(ending)}.", name=name)
    return render("stop.html", name=name, question=stopping.format_stop_question(name), effect=stopping.STOP_EFFECT)


@pages.post("/studies/<name>/stop")
def stop(name: str) -> Response:
    """Stop a study. A repeat succeeds, and changes nothing."""
    party = current_party()
    store = party.open_study(name)
    with party.changing:  # a lock, so that the two requests of a double click run in turn
        ending = stopping.describe_ending(store, name)
        if ending is None:
            party.kept.put(name, _RequestedStop(stopping.stop_federation(store, name, party.source)))
        elif party.kept.find(_RequestedStop, name) is None and not stopping.was_stopped(store, name):
            raise ConsentRefused(f"{name} has already ended: {ending}")
    return see_page("coordinator.ask_to_stop", name=name)
