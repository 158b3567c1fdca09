"""How `new` treats sites that write one column differently."""

import pytest

from fedbucket.tables.checks.checking import check
from fedbucket.tables.schema.proposal import propose


def write_site(folder, smoker=("no", "yes"), scale=1):
    """Write a site's table. `smoker` is the site's spelling of no and yes, and `scale` multiplies its doses."""
    folder.mkdir()
    no, yes = smoker
    rows = ""
    for row in range(120):
        dose = (50 + row % 31) * scale
        smokes = yes if row % 3 == 0 else no
        target = yes if row % 2 == 1 else no
        rows += f"{dose},{smokes},{target}\n"
    (folder / "data.csv").write_text(f"dose,smoker,target\n{rows}")
    return folder / "data.csv"


def test_spellings_of_yes_and_no_become_two_levels(tmp_path):
    spellings = [("no", "yes"), ("False", "True"), ("N", "Y")]
    files = [write_site(tmp_path / spelling[0], spelling) for spelling in spellings]
    proposal = propose(files)
    assert proposal.table.columns["smoker"].levels == proposal.table.classes == ("no", "yes")
    assert not proposal.doubtful
    assert [check(file, proposal.table).classes for file in files] == [{"no": 60, "yes": 60}] * 3


@pytest.mark.parametrize(
    ("spelling", "levels", "needs_confirming"),
    [
        (("false", "true"), ("false", "true"), False),
        (("f", "t"), ("false", "true"), False),
        (("False", "False"), ("false", "true"), False),
        (("no", "yes"), ("no", "yes"), True),
        (("N", "Y"), ("no", "yes"), True),
    ],
)
def test_one_sites_digits_and_anothers_booleans_become_two_levels(tmp_path, spelling, levels, needs_confirming):
    """1 always means true, but a questionnaire may use 1 for no. So only yes/no needs confirming."""
    files = [write_site(tmp_path / "digits", ("0", "1")), write_site(tmp_path / "words", spelling)]
    proposal = propose(files)
    assert proposal.table.columns["smoker"].levels == proposal.table.classes == levels
    asks_to_confirm = "1 is read as yes" in proposal.doubtful.get("smoker", "")
    assert asks_to_confirm == needs_confirming
    assert check(files[0], proposal.table).classes == dict.fromkeys(levels, 60)


def test_a_single_letter_beside_digits_stays_a_level(tmp_path):
    proposal = propose([write_site(tmp_path / "a", ("0", "1")), write_site(tmp_path / "b", ("1", "T"))])
    assert proposal.table.classes == ("0", "1", "T")


def test_other_codes_are_not_taken_for_yes_and_no(tmp_path):
    proposal = propose([write_site(tmp_path / "a"), write_site(tmp_path / "b", ("1", "2"))])
    assert "spellings differ" in proposal.doubtful["smoker"]


def test_files_of_one_name_are_told_apart_by_their_folders(tmp_path):
    files = [write_site(tmp_path / "north"), write_site(tmp_path / "south", smoker=("never", "ever"))]
    doubt = propose(files).doubtful["smoker"]
    assert " in north/data.csv" in doubt
    assert " in south/data.csv" in doubt


def test_a_warning_distinguishes_relative_paths_with_one_file_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files = [write_site(tmp_path / "a"), write_site(tmp_path / "b", smoker=("never", "ever"))]
    warning = propose([file.relative_to(tmp_path) for file in files]).doubtful["smoker"]
    assert "in a/data.csv" in warning
    assert "in b/data.csv" in warning
