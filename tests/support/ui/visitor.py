"""A signed-in test client of a console that runs in this process."""

import html
import re
import secrets

from fedbucket.ui.console.app import create_app
from fedbucket.ui.console.guard import Guard
from tests.support.studies.member_folders import TABLE

STUDY = "grove.first"
# The [table] section of a study of counts. With `method = 2`, all rows are counted, so the section has no `holdout`.
COUNT = {name: value for name, value in TABLE.items() if name != "holdout"} | {"model": "counts", "method": 2}
ORIGIN = {"Origin": "http://localhost"}


def text(response):
    """Return a page's text without tags, on one line."""
    return " ".join(html.unescape(re.sub(r"<[^>]+>", " ", response.text)).split())


def list_files(root):
    """Return the content of every file below `root`, by path."""
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file()}


class ConsoleUser:
    """A signed-in user of the console for `source`, which is a member's client.toml or the parent bucket's URL."""

    def __init__(self, source, origin=None):
        self.guard = Guard(secrets.token_urlsafe, origin)
        self.app = create_app(str(source), self.guard)
        self.browser = self.app.test_client()
        self.browser.get(f"/?secret={self.guard.secret}")

    def address(self, page, study=STUDY):
        return f"{self.guard.prefix}/studies/{study}/{page}".removesuffix("/")

    def overview(self):
        return self.browser.get(f"{self.guard.prefix}/")

    def get(self, page="", study=STUDY):
        return self.browser.get(self.address(page, study), follow_redirects=True)

    def post(self, page, study=STUDY, **fields):
        return self.browser.post(
            self.address(page, study),
            data={"csrf": self.guard.csrf_token} | fields,
            headers=ORIGIN,
            follow_redirects=True,
        )


def approval_form(folders, settings):
    return {"digest": settings.sha256, "fingerprint": folders.fingerprint, "decider": "Dr Ash", "days": "30"}


def finish(folders, **sections):
    """Propose a study, let every member approve it, run it to its end, and return its settings."""
    settings = folders.start(**sections)
    for entry in folders.entries:
        assert folders.approve(entry.id).exit_code == 0
    folders.sweep("birch")  # birch reaches the parent only through its cloud function, which relays the approval
    # In each step, the parent opens a round and the members answer. One extra step closes the last round, and the
    # other extra step is a spare.
    folders.step(settings.total_rounds + 2)
    return settings
