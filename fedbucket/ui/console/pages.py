"""Helpers for all console pages: who uses the console (its *party*), rendering, and the checks of a form."""

import re
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from threading import Lock
from typing import Any

from flask import abort, current_app, g, redirect, render_template, request, url_for
from markupsafe import escape
from werkzeug.wrappers import Response

from fedbucket.protocol import keys
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores import Store
from fedbucket.protocol.visible import escape_invisible
from fedbucket.reports.runs.client_buckets import open_federation
from fedbucket.reports.runs.lookup import parent_bucket
from fedbucket.ui.console.kept import Kept
from fedbucket.ui.console.reading import Memory

UPLOAD_MEGABYTES = 20
UPLOAD_LIMIT = UPLOAD_MEGABYTES * 10**6
REQUEST_LIMIT = UPLOAD_LIMIT + 2**16  # bytes: an upload, and room for the form's other fields
UPLOAD_ROWS = 100_000
TOO_LARGE = (
    f"The console takes up to {UPLOAD_MEGABYTES} MB and {UPLOAD_ROWS:,} rows. "
    "`fedbucket predict` scores a file of any size."
)

# Messages are written for the command line. These replacements name the console's buttons and boxes instead of flags.
_CONSOLE_WORDING = {
    r"use --decline (\w+)": r"decline with the reason “\1”",
    r"run `fedbucket withdraw`": "choose Withdraw on its page",
    r"with `fedbucket withdraw`": "with Withdraw on the study's page",
    r"\. Pass theirs with --fingerprint": "",
    r"`fedbucket approve --show` prints for them": "their own console or `fedbucket approve --show` shows them",
    r"\[file\] of (.*) is not applied: pass it as --client": r"The format in \1 is not applied: tick its box",
    r"review it with `fedbucket approve [^`]* --confirm-table`": "confirm it in the study's review",
    r"run `fedbucket withdraw client.toml [^`]*`": "choose Withdraw on the study's page",
    r"run `fedbucket approve --decline`": "decline it on its page",
    r" To accept a changed table, add --confirm-table\.": "",
    r"Open a separate ledger for it with --other-budget EPSILON": "Grant one in its review",
    r"add --allow-weaker": "accept the weaker protection",
    r"it follows from --\w+": "it follows from the form",
    r"add --set ": "add the setting ",
    r"created with (--no-site-effects|`new --no-site-effects`)": "without site effects",
    r" Choose yours with --client, or with at_site in Python\.": "",
    r"with --sheet in `new` and `predict`, or .* of client\.toml": "under “Sheets”, with a slash between the names",
    r", or skip it by its label: with --skip-row .* of client\.toml": "",
}
# Matches the HTML that must stay as it is, or else a command or a setting between backticks.
_QUOTED_CODE = re.compile(
    r"<(textarea|option|title|pre|code|svg|script|style)\b.*?</\1>|<[^>]*>"
    r"|`(?P<code>fedbucket [^`<\n]*|[a-z_.]+(?:\s=\s[^`<\n]*)?)`",
    re.DOTALL,
)


@dataclass(frozen=True)
class ConsoleUser:
    """The member or coordinator whom the console serves.

    Attributes:
        source: a member's client.toml, or the URL of the coordinator's parent bucket.
        changing: a lock for changes, so that the second request of a double click finds the first one's result.
        memory: the cache of immutable data from the previous overview.
        kept: the results of checks and decisions, and the forms that were posted.
    """

    source: str
    changing: Lock = field(default_factory=Lock)
    memory: Memory = field(default_factory=Memory)
    kept: Kept = field(default_factory=Kept)

    @property
    def is_member(self) -> bool:
        """Whether `source` is a client.toml."""
        return "://" not in self.source

    @property
    def client_file(self) -> Path:
        """The member's client.toml."""
        return Path(self.source)

    def open_study(self, name: str) -> Store:
        """Return the bucket in which this party reads a study; `name` is its full name."""
        if self.is_member:
            return open_federation(read_client(self.client_file), name, self.source)
        store, full_name = parent_bucket(self.source, name)
        if full_name != name:  # `parent_bucket` also accepts STUDY for CONSORTIUM.STUDY, but a page does not
            abort(404)
        return store


def current_party() -> ConsoleUser:
    """Return the party of the console that serves this request."""
    party: ConsoleUser = current_app.config["PARTY"]
    return party


def check_study_name() -> None:
    """Answer 404 if the study's name in the URL is invalid, before that name becomes part of an object's key."""
    name = (request.view_args or {}).get("name")
    if name is not None:
        require_study_name(name)


def require_study_name(name: str) -> str:
    """Return a name from a request; answers 404 if it cannot be a study's."""
    if not re.fullmatch(keys.FEDERATION_OR_STUDY, name):
        abort(404)
    return name


def render(template: str, /, **values: Any) -> str:
    """Render a page. Inserted text is escaped, and invisible characters are made visible."""
    return escape_invisible(mark_code(render_template(template, **values)))


def mark_code(html: str) -> str:
    """Set the commands and settings that a page's messages quote with backticks as code."""
    return _QUOTED_CODE.sub(lambda match: f"<code>{match['code']}</code>" if match["code"] else match[0], html)


def render_document(template: str, /, **values: Any) -> str:
    """Return a page that may have inline styles, as a report does, but no script and no form."""
    page = render(template, **values)
    g.is_document = True  # guard.py chooses the content security policy by this flag
    return page


def render_notice(title: str, *paragraphs: str, name: str | None = None) -> str:
    """Return a page with a short message, and a link back to the study `name`."""
    return render("notice.html", title=title, paragraphs=paragraphs, name=name)


def see_page(endpoint: str, /, **values: Any) -> Response:
    """Return a redirect that the browser follows with a GET, so that Back and Reload do not repeat a change."""
    return redirect(url_for(endpoint, **values), 303)


def show_document(html: str, name: str) -> str:
    """Return a report or a printable review with a link to its study. It may have inline styles, but no script."""
    g.is_document = True
    url = escape(url_for("study.show", name=name))
    link = f'<a href="{url}" style="color:var(--federated)">Back to the study</a>'
    hide_link_in_print = "@media print { nav { display: none; } }"
    html = html.replace("</style>", f"{hide_link_in_print}</style>", 1)
    return html.replace("<main>", f"<main><nav><p>{link}</p></nav>", 1)


def name_controls(message: str) -> str:
    """Reword a command's message so that it names the console's buttons and boxes instead of flags."""
    for pattern, replacement in _CONSOLE_WORDING.items():
        message = re.sub(pattern, replacement, message)
    return message


def read_field(name: str) -> str:
    """Return a field of the posted form, without surrounding spaces; empty if it is missing."""
    return request.form.get(name, "").replace("\r\n", "\n").strip()


def require_shown(study: str, settings_sha256: str) -> None:
    """Raise ConsentRefused unless the posted form was made for exactly these settings."""
    if read_field("digest") != settings_sha256:
        raise ConsentRefused(f"The settings of {study} are not those that were shown to you. Review it again.")


def format_day(seconds: float) -> str:
    """Return seconds since 1970 as a day in UTC, such as "5 Oct 2026"."""
    day = datetime.fromtimestamp(seconds, UTC)
    return f"{day.day} {day:%b %Y}"
