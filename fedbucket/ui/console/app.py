"""The console as a WSGI application."""

from flask import Blueprint, Flask, Response, render_template, request
from jinja2 import ChoiceLoader, PackageLoader, StrictUndefined
from werkzeug.exceptions import HTTPException

from fedbucket.learners.results.rounding import format_percent
from fedbucket.protocol.errors import ConsentRefused, FedbucketError, NotFound, StoreError
from fedbucket.protocol.privacy.rounding import format_spent
from fedbucket.reports.render import wide_tables
from fedbucket.reports.render.page import keep_whole
from fedbucket.studies.budget.budget_text import format_epsilon, format_left
from fedbucket.ui.console import (
    comparison,
    coordinator,
    deciding,
    derived_study,
    member,
    new_study,
    personalization,
    review,
    scoring,
    study,
)
from fedbucket.ui.console.guard import Guard
from fedbucket.ui.console.pages import (
    REQUEST_LIMIT,
    TOO_LARGE,
    ConsoleUser,
    check_study_name,
    format_day,
    name_controls,
    render_notice,
)
from fedbucket.wording import capitalize_first, full_stop

_TITLES = {403: "Access refused", 404: "There is no such page", 413: "The file is too large"}
_EXPLANATIONS = {
    405: "This page can be opened only by submitting a form. Start again from the study's page.",
    413: TOO_LARGE,
    500: "This is a fault in fedbucket. The console's terminal has the details.",
}
_TEMPLATE_FUNCTIONS = (keep_whole, format_epsilon, format_left, format_percent, format_spent)
assets = Blueprint("assets", __name__)


def create_app(source: str, guard: Guard) -> Flask:
    """Return the console of a member's client.toml, or of the parent bucket at a URL.

    Example:
        guard = Guard(secrets.token_urlsafe)
        app = create_app("client.toml", guard)
        app.test_client().get(f"/?secret={guard.secret}", follow_redirects=True)
    """
    party = ConsoleUser(source)
    app = Flask(__name__, static_folder=None)
    app.config.update(PARTY=party, MAX_CONTENT_LENGTH=REQUEST_LIMIT, MAX_FORM_MEMORY_SIZE=REQUEST_LIMIT)

    loader = ChoiceLoader([PackageLoader("fedbucket.ui.console"), PackageLoader("fedbucket.reports.render")])
    app.jinja_options = {"loader": loader, "undefined": StrictUndefined, "trim_blocks": True}
    app.jinja_env.globals.update(csrf_token=guard.csrf_token, is_member=party.is_member, home=f"{guard.prefix}/")
    app.jinja_env.filters.update(
        name_controls=name_controls, day=format_day, sentence=capitalize_first, full_stop=full_stop
    )
    app.jinja_env.globals.update({function.__name__: function for function in _TEMPLATE_FUNCTIONS})
    app.jinja_env.globals.update(wide_tables=wide_tables)  # for the report's template exhibits.html
    # `name_controls` rewords a command's message to name the console's buttons and boxes instead of flags.
    app.jinja_env.globals.update(name_controls=name_controls)

    guard.protect(app)
    app.before_request(check_study_name)
    blueprints = [assets, study.pages, comparison.pages]
    if party.is_member:
        blueprints += [member.pages, review.pages, deciding.pages, scoring.pages, personalization.pages]
    else:
        blueprints += [coordinator.pages, derived_study.pages, new_study.pages]
    for pages in blueprints:
        app.register_blueprint(pages, url_prefix=guard.prefix)  # every URL starts with a random token
    app.register_error_handler(HTTPException, _explain_refusal)
    for error in (FedbucketError, OSError, ValueError):
        app.register_error_handler(error, _explain_error)
    return app


@assets.get("/<any('console.css', 'address.js', 'live.js', 'score.js'):file>")
def send(file: str) -> Response:
    """Return the style sheet or a script."""
    mimetype = "text/css" if file.endswith(".css") else "text/javascript"
    return Response(render_template(file), mimetype=mimetype)


def _explain_refusal(error: HTTPException) -> tuple[str, int]:
    status = error.code or 500
    title = _TITLES.get(status, error.name)
    explanation = _EXPLANATIONS.get(status, error.description or "")
    name = (request.view_args or {}).get("name") if status == 413 else None  # other names may be invalid
    return render_notice(title, explanation, name=name), status


def _explain_error(error: Exception) -> tuple[str, int]:
    """Return the page and the HTTP status for an expected error. The page links to the study in the URL, if any."""
    name = (request.view_args or {}).get("name")
    if isinstance(error, NotFound):
        return render_notice("Not found", str(error)), 404
    if isinstance(error, StoreError | OSError):
        advice = "Try again later."
        if request.method == "POST":
            advice += " If you were recording a decision, the study's page shows whether it was recorded."
        return render_notice("A bucket cannot be reached", str(error), advice, name=name), 503
    if isinstance(error, ConsentRefused):
        return render_notice("This request changed nothing", str(error), name=name), 409
    return render_notice("That did not work", str(error), name=name), 422
