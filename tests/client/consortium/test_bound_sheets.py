"""An approval holds for the sheets and the skipped lines that were reviewed."""

import pytest

from tests.support.data.workbooks import write_xlsx
from tests.support.studies.parties import Parties

DECLARED = '[file]\nsheet = ["May", "June"]\nskip_rows = ["Total"]\n'


@pytest.mark.lengthy
@pytest.mark.parametrize(("old", "new"), [(', "June"', ""), ('"Total"', '"Total", "7"')])
def test_another_choice_of_rows_needs_a_new_review(tmp_path, old, new):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("basel", "lyon")
    stays = [[days % 30, "yes" if days % 3 else "no"] for days in range(150)]
    header = ["days", "readmitted"]
    # The content decides a file's format, and not its name.
    write_xlsx(tmp_path / "basel/rows.csv", May=[header, *stays[:70]], June=[header, *stays[70:]])
    client = tmp_path / "basel/client.toml"
    client.write_text(f"{client.read_text()}\n{DECLARED}")
    parties.parent("start federation.toml --name one --purpose Audit --set rounds=8")
    parties.approve("one", "basel")
    assert "changed" not in parties.run("basel", "studies client.toml")
    client.write_text(client.read_text().replace(old, new))
    assert "changed" in parties.run("basel", "studies client.toml")
