"""A command that takes a federation.toml accepts its folder."""

import pytest

from tests.support.studies.parties import Parties


@pytest.mark.parametrize("command", ["settings", "sheet --purpose Test --out sheet.html"])
def test_a_folder_stands_for_its_settings(tmp_path, command):
    parties = Parties(tmp_path)
    assert parties.run("parent", f"{command} .") == parties.run("parent", f"{command} federation.toml")


def test_a_folder_without_settings_is_refused(tmp_path):
    assert "is a directory" in Parties(tmp_path).run("parent", "emulate ..", status=2)
