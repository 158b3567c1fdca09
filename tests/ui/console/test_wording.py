"""The console rewords messages that were written for a terminal."""

import pytest

from fedbucket.table_models.additive.kind import NOISED_SITE_DISCLOSURE
from fedbucket.ui.console.pages import mark_code, name_controls


def test_quoted_commands_become_code():
    assert mark_code("<p>Start `fedbucket client run`.</p>") == "<p>Start <code>fedbucket client run</code>.</p>"


@pytest.mark.parametrize("html", ['<input value="`age`">', "<textarea>`age`</textarea>", "<p>O`Neil and O`Hara</p>"])
def test_typed_text_stays(html):
    assert mark_code(html) == html


def test_advice_names_no_flag():
    assert "--" not in name_controls(str(NOISED_SITE_DISCLOSURE))
