"""Fill in and submit the console's form for a new study."""

import html
import re

from werkzeug.datastructures import MultiDict

from fedbucket.protocol.public import read_settings
from tests.support.ui.hospitals import AGE, DIED, KIDNEY, MONTHS, READMITTED
from tests.support.ui.visitor import ORIGIN, text

MEMBERS = ["basel", "genoa", "lyon"]
# Form fields. A column is given by its index, and an event as COLUMN:LEVEL, where level 0 is "no" and 1 is "yes".
ODDS = {"kind": "odds", "event": f"{READMITTED}:1", "inputs": [AGE, KIDNEY]}
SURVIVAL = {"kind": "survival", "event": f"{DIED}:1", "time": MONTHS, "grid": "12, 24", "inputs": [KIDNEY, MONTHS]}


def post(visitor, page, fields):
    if isinstance(fields, MultiDict):
        data = fields.to_dict(flat=False)
    else:
        data = dict(fields)
    data["csrf"] = visitor.guard.csrf_token
    return visitor.browser.post(f"{visitor.guard.prefix}/{page}", data=data, headers=ORIGIN, follow_redirects=True)


def read_hidden(page):
    """Return the hidden fields of a page's last form or, on a preview page, of the form that proposes the study."""
    forms = page.text.split("<form")
    is_preview = "Propose it?" in page.text
    form = forms[-2] if is_preview else forms[-1]  # a preview ends with the form of its "Edit" button
    pairs = re.findall(r'<input type="hidden" name="([^"]+)" value="([^"]*)"', form)
    return MultiDict([(name, html.unescape(value)) for name, value in pairs])


def check(visitor, **fields):
    """Submit the form as the button "Check the study" does. Return the preview, or the form with an error."""
    defaults = {"source": "pilot", "purpose": "Why?", "included": MEMBERS, "privacy": "suggested", "kind": "count"}
    return post(visitor, "new", defaults | fields)


def propose(hospitals, visitor, **fields):
    """Preview a study, propose it, and return its published settings."""
    preview = check(visitor, **fields)
    assert preview.status_code == 200, text(preview)[:600]
    hidden = read_hidden(preview)
    hidden["allow_weaker"] = "yes"
    assert post(visitor, "new/propose", hidden).status_code == 200
    return read_settings(hospitals.store, f"cardio.{hidden['chosen_name']}")
