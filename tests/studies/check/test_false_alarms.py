"""A member's data check raises no alarm that its own table refutes."""

import re

import pytest

from tests.support.studies.member_folders import MemberFolders, read_json, run, text
from tests.support.studies.parties import Parties, write_table


# The table has four groups of 100 identical rows. `most_rows` is the largest number of rows that could be one person's.
@pytest.mark.parametrize(
    ("column", "identify", "most_rows"),
    [
        ("patient_id", lambda row: row, 1),
        ("patient_id", lambda row: row // 2, 2),
        # The 3 rows without an ID could all belong to a patient who also has 1 row with an ID.
        ("patient_id", lambda row: row if row >= 3 else "", 4),
        ("visit_id", lambda row: row, 100),  # visits say nothing about persons
    ],
)
def test_identifier_distinguishes_identical_rows(tmp_path, column, identify, most_rows):
    grove = MemberFolders(tmp_path, clients=("birch",))
    guarantee = grove.start().guarantee
    cells = ["no,no", "no,yes", "yes,no", "yes,yes"]
    rows = [f"{identify(row)},{cells[row % 4]}" for row in range(400)]
    (tmp_path / "birch/rows.csv").write_text("\n".join([f"{column},smoker,sick", *rows]))
    details = " ".join(read_json("approve", grove.file("birch"), "--show")["checks"]["details"])
    if most_rows == 1:
        assert "one person" not in details
    else:
        warning = re.search(rf"{most_rows} rows has ε = (?P<epsilon>\S+) instead of 4", details)
        printed_epsilon = warning["epsilon"]
        assert float(printed_epsilon) == pytest.approx(guarantee.epsilon_together(most_rows), rel=0.005)
        assert "e+" not in printed_epsilon


def test_declared_size_gets_advice_only_after_growth(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("basel")
    parties.parent("start federation.toml --purpose Audit --set table.include.days.at_least=10")
    review = ("approve", tmp_path / "basel/client.toml", "--show")
    # The study's filter leaves out some rows, but the table itself has not changed.
    assert "rows are declared" not in text(run(*review))
    write_table(tmp_path / "basel/rows.csv", "grown", rows=600)
    # Basel joined with 150 rows, of which it declared 120.
    assert "120 rows are declared" in text(run(*review))
