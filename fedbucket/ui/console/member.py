"""A member's overview in the console. `review.py` and `deciding.py` have its pages on a single study."""

from pathlib import PurePath

from flask import Blueprint
from werkzeug.wrappers import Response

from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.studies.budget.budget_text import describe_typical_studies
from fedbucket.ui.console.client_health import open_health
from fedbucket.ui.console.pages import current_party, render, see_page
from fedbucket.ui.console.study_rows import list_rows, read_order
from fedbucket.ui.console.surveys import survey_member

pages = Blueprint("member", __name__)


@pages.get("/")
def overview() -> str:
    """List the studies and the budgets, as `fedbucket studies` does."""
    survey = survey_member(current_party())
    order = read_order()
    tables = read_client(current_party().client_file).list_tables()
    table_names = {name: name for name in tables}
    # The member has given the default table no name, so show its file's name.
    if DEFAULT_TABLE in tables:
        table_names[DEFAULT_TABLE] = PurePath(tables[DEFAULT_TABLE].data).name
    return render(
        "member.html",
        survey=survey,
        client_state=survey.client_state,
        rows=list_rows(survey.studies, order),
        order=order,
        own_tables=table_names,
        describe_typical_studies=describe_typical_studies,
    )


@pages.post("/retry")
def retry() -> Response:
    """Ask the client on this machine to try again at once."""
    client_health = open_health(current_party())
    if not client_health.is_running():
        raise ConsentRefused("No retry is possible until you start `fedbucket client run` on this machine.")
    client_health.request_retry()
    return see_page("member.overview")
