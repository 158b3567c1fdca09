"""The console pages on which a member adapts a study's model to its own rows, and sees whether it predicts better.

The personalised model stays on the member's machine.
"""

from pathlib import Path

from flask import Blueprint
from werkzeug.wrappers import Response

from fedbucket.files import private_scratch
from fedbucket.learners.results.personalization import judge_personalization, tabulate_personalization
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings, read_client
from fedbucket.protocol.weights import layout
from fedbucket.reports.content.ending import warn_of_unfinished_model
from fedbucket.reports.runs.lookup import model_file
from fedbucket.studies.evaluate import personalization
from fedbucket.studies.evaluate.own_study import open_agreed_study
from fedbucket.ui.console.pages import current_party, render, see_page
from fedbucket.ui.console.study import explain_no_scoring

pages = Blueprint("personalization", __name__)

_OUTDATED = Notice(
    "unfinished", "This model is not based on the study's final model.", remedy="Personalise the final model."
)


@pages.get("/studies/<name>/personalize")
def offer(name: str) -> str:
    """Show the figures of the saved model if this console has fitted it, and otherwise what personalising does."""
    settings = _require_table_model(name)
    file = locate_own_model(name)
    fitted = current_party().kept.find(personalization.Personalization, name)
    is_saved = fitted is not None and file.is_file() and file.read_bytes() == fitted.file  # a command may replace it
    warnings = warn_of_own_model(settings, fitted.file if fitted and is_saved else None)
    if fitted is None or not is_saved:
        return render("personalize.html", name=name, file=file, result=None, warnings=warnings)
    scores = fitted.scores
    return render(
        "personalize.html",
        name=name,
        file=file,
        result=fitted,
        warnings=warnings,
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
        party.kept.put(name, personalized)
    return see_page("personalization.offer", name=name)


def locate_own_model(name: str) -> Path:
    """Return where the console and the command keep this member's personalised model of a study."""
    client_file = current_party().client_file
    return personalization.locate_model(client_file.resolve().parent, name, read_client(client_file).id)


def warn_of_own_model(settings: FederationSettings, personalized: bytes | None) -> list[Notice]:
    """Return warnings if the study's newest model is unfinished, or is not the basis of a `personalized` file."""
    newest = model_file(current_party().source, settings.name)
    if personalized and layout.layout_of(personalized).metadata.get("global_sha256") != sha256(newest):
        return [_OUTDATED]
    return warn_of_unfinished_model(layout.layout_of(newest).metadata, settings)


def _require_table_model(name: str) -> FederationSettings:
    """Return a study's settings if its model can be personalised, and the console can score rows with it."""
    settings = read_settings(current_party().open_study(name), name)
    personalization.require_personalizable(settings)
    reason = explain_no_scoring(settings)
    if reason:
        raise TaskError(reason)
    return settings
