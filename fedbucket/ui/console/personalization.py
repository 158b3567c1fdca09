"""The console pages on which a member adapts a study's model to its own rows, and sees whether it predicts better.

The personalised model stays on the member's machine.
"""

from dataclasses import dataclass
from pathlib import Path

from flask import Blueprint
from werkzeug.wrappers import Response

from fedbucket.files import private_scratch
from fedbucket.learners.results.personalization import judge_personalization, tabulate_personalization
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.public import FINAL, read_settings
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.weights import layout
from fedbucket.studies.evaluate import personalization
from fedbucket.studies.evaluate.own_study import open_agreed_study
from fedbucket.ui.console.pages import current_party, render, see_page
from fedbucket.ui.console.study import explain_no_scoring

pages = Blueprint("personalization", __name__)


@dataclass(frozen=True)
class _Fitted:
    """A personalised model with its figures. `is_final` says whether it is based on the study's final model."""

    result: personalization.Personalization
    is_final: bool


@pages.get("/studies/<name>/personalize")
def offer(name: str) -> str:
    """Show the figures of the saved model if this console has fitted it, and otherwise what personalising does."""
    _require_table_model(name)
    file = locate_own_model(name)
    fitted = current_party().kept.find(_Fitted, name)
    if fitted is None or not file.is_file() or file.read_bytes() != fitted.result.file:  # a command may replace it
        return render("personalize.html", name=name, file=file, result=None)
    scores = fitted.result.scores
    return render(
        "personalize.html",
        name=name,
        file=file,
        result=fitted.result,
        is_final=fitted.is_final,
        verdicts=list(judge_personalization(scores)),
        table=tabulate_personalization(scores) if scores else None,
    )


@pages.post("/studies/<name>/personalize")
def fit(name: str) -> Response:
    """Personalise and save the model, as `fedbucket client personalize` does, and go to the comparison."""
    _require_table_model(name)
    party = current_party()
    file = locate_own_model(name)
    store, client = open_agreed_study(party.client_file, name)
    settings, model = personalization.read_newest_model(client, store, name)
    personalization.check_output_path(file, remedy="move it away")
    with private_scratch(client.scratch) as cache:
        personalized = personalization.personalize(client, settings, model, party.client_file.resolve().parent, cache)
    with party.changing:  # a lock, so that two requests do not write the file at once
        personalized.save(file)
        party.kept.put(name, _Fitted(personalized, is_final=FINAL in layout.layout_of(model).metadata))
    return see_page("personalization.offer", name=name)


def locate_own_model(name: str) -> Path:
    """Return where the console and the command keep this member's personalised model of a study."""
    client_file = current_party().client_file
    return personalization.locate_model(client_file.resolve().parent, name, read_client(client_file).id)


def _require_table_model(name: str) -> None:
    """Raise an error unless the study's model can be personalised, and the console can score rows with it."""
    settings = read_settings(current_party().open_study(name), name)
    personalization.require_personalizable(settings)
    reason = explain_no_scoring(settings)
    if reason:
        raise TaskError(reason)
