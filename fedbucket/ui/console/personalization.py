"""The console pages on which a member adapts a study's model to its own rows, and sees whether it predicts better.

The personalised model stays on the member's machine.
"""

from pathlib import Path

from flask import Blueprint

from fedbucket.files import private_scratch
from fedbucket.learners.results.personalization import judge_personalization, tabulate_personalization
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.public import FINAL, read_settings
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.weights import layout
from fedbucket.studies.evaluate import personalization
from fedbucket.studies.evaluate.own_study import open_agreed_study
from fedbucket.ui.console.pages import current_party, render
from fedbucket.ui.console.study import explain_no_scoring

pages = Blueprint("personalization", __name__)


@pages.get("/studies/<name>/personalize")
def offer(name: str) -> str:
    """Show what personalising does, and its button."""
    _require_table_model(name)
    return render("personalize.html", name=name, file=locate_own_model(name), result=None)


@pages.post("/studies/<name>/personalize")
def fit(name: str) -> str:
    """Personalise and save the model, as `fedbucket client personalize` does, and show the comparison."""
    _require_table_model(name)
    client_file = current_party().client_file
    file = locate_own_model(name)
    store, client = open_agreed_study(client_file, name)
    settings, model = personalization.read_newest_model(client, store, name)
    personalization.check_output_path(file, remedy="move it away")
    with private_scratch(client.scratch) as cache:
        personalized = personalization.personalize(client, settings, model, client_file.resolve().parent, cache)
    with current_party().changing:  # a lock, so that two requests do not write the file at once
        personalized.save(file)
    return render(
        "personalize.html",
        name=name,
        file=file,
        result=personalized,
        is_final=FINAL in layout.layout_of(model).metadata,
        verdicts=list(judge_personalization(personalized.scores)),
        table=tabulate_personalization(personalized.scores) if personalized.scores else None,
    )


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
