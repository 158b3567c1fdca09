"""Two codes that are the same number count as one level, and the proposal warns of that."""

import pytest

from fedbucket.tables.schema.proposal import propose

ROWS_PER_CODE = 40


def write_codes(path, codes):
    """Write a table whose column "code" has the given codes, and two others that make it a category."""
    cells = [*codes, "V45", "E11"] * ROWS_PER_CODE
    rows = [f'"{code}",{row % 7},{row % 2}' for row, code in enumerate(cells)]
    path.write_text("\n".join(["code,x,y", *rows]))
    return path


@pytest.mark.parametrize("codes", [("250.1", "250.10"), ("250.0", "250.00"), ("1", "1,000")])
def test_warning_names_both_merged_codes(tmp_path, codes):
    """The code "1,000" is read with a decimal comma, and so equals 1."""
    proposal = propose([write_codes(tmp_path / "a.csv", codes)])
    first, second = codes
    assert f"{first!r} and {second!r}, which are read as one level" in proposal.doubtful["code"]


@pytest.mark.parametrize("codes", [("1", "1.0"), ("250.1", "250.11"), ("7", "007")])
def test_no_warning_for_distinct_codes_or_an_exported_integer(tmp_path, codes):
    """Exports often write 1 as 1.0, so these merge without a warning. Leading zeros keep codes distinct."""
    proposal = propose([write_codes(tmp_path / "a.csv", codes)])
    assert "one level" not in proposal.doubtful.get("code", "")
