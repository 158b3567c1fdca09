"""Identifiers such as 1.1 and 1.10 stay apart if the site declares them exact, and are a flaw otherwise."""

import pytest

from fedbucket.protocol.settings import FileFormat, Table
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.columns import read_split
from fedbucket.tables.schema.persons import count_persons
from tests.support.studies.member_folders import run, text

TABLE = Table.model_validate(
    {
        "version": 2,
        "holdout": "secret",
        "task": "classification",
        "target": "died",
        "model": "additive",
        "person": "patient",
        "columns": {"died": {"kind": "category", "levels": ("0", "1")}, "age": {"kind": "numeric", "range": (0, 99)}},
    }
)
DOTTED = [f"1.{number}" for number in range(1, 1301)]
EXACT = {"patient": {"exact_codes": True}}


def write(folder, identifiers, **declared):
    lines = [f'"{identifier}",{30 + row % 53},{row % 2}' for row, identifier in enumerate(identifiers)]
    (folder / "visits.csv").write_text("\n".join(["patient,age,died", *lines, ""]))
    return Source.of(folder / "visits.csv", FileFormat(**declared))


@pytest.mark.parametrize(
    "pair",
    [("1.1", "1.10"), ("1.50", "1.500"), ("2", "2,000"), ("3.5", "3,5"), ("7", "7.00")],
)
def test_two_identifiers_of_one_key_are_named(tmp_path, pair):
    fitness = assess(write(tmp_path, [pair[0], *range(100, 140), pair[1]]), TABLE)
    (flaw,) = fitness.linked_rows
    assert all(repr(identifier) in flaw for identifier in pair)
    assert flaw in fitness.with_flaws_as_problems().problems


@pytest.mark.parametrize("identifiers", [["7", "7.0", "8"], ["7.00", "7.00", "70.00"], ["a1", "A1 "], ["1.10", "1.2"]])
def test_spellings_of_one_person_are_no_flaw(tmp_path, identifiers):
    assert assess(write(tmp_path, identifiers), TABLE).flaws == []


def test_exact_identifiers_stay_apart(tmp_path):
    source = write(tmp_path, DOTTED, columns=EXACT)
    fitness = assess(source, TABLE)
    assert fitness.flaws == []
    assert fitness.checked.persons == 1300
    assert count_persons([source], "patient").count == 1300
    split = read_split(source, TABLE, per_person=True, holdout_key=b"key", own_person="patient")
    assert {*split.training.weights, *split.held_out.weights} == {1}
    assert len({*split.training.own_persons, *split.held_out.own_persons}) == 1300


def test_exact_identifiers_keep_their_case(tmp_path):
    assert assess(write(tmp_path, ["aB", "Ab", "AB", " AB"], columns=EXACT), TABLE).checked.persons == 3


def test_a_study_with_an_earlier_reading_keeps_its_persons(tmp_path):
    assert assess(write(tmp_path, DOTTED, columns=EXACT, reading_version=3), TABLE).checked.persons == 1170


@pytest.mark.parametrize("sites", [(), ("--sites", 2)])
def test_new_stops_and_names_them(tmp_path, sites):
    source = write(tmp_path, DOTTED[:120] * 2)
    result = run("new", tmp_path / "study", "--from", source, "--target", "died", "--person", "patient", *sites)
    assert result.exit_code == 1
    assert "read as one person" in text(result)
    assert not (tmp_path / "study").exists()
