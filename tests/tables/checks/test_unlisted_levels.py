"""A site learns which of its frequent categories the schema lacks, and can still take part."""

import pytest

from fedbucket.protocol.settings import Table, validate
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.checks.verdict import judge_table


def write_site(folder, doctors, **settings):
    """Return a file of 200 rows, of which `doctors` have an unlisted degree, and its schema."""
    path = folder / "a.csv"
    path.write_text("degree,y\n" + "phd,1\n" * doctors + "none,2\n" * 100 + "bachelor,3\n" * (100 - doctors))
    columns = {"degree": {"kind": "category", "levels": ["bachelor", "none"]}, "y": {"kind": "numeric"}}
    schema = {"version": 2, "task": "regression", "target": "y", "model": "additive", "columns": columns}
    return path, validate(Table, schema | settings, "")


@pytest.mark.parametrize("check", [assess, judge_table])
def test_a_frequent_unlisted_level_is_named(tmp_path, check):
    fitness = check(*write_site(tmp_path, doctors=20))
    (note,) = fitness.notes
    assert "'phd'" in note
    assert "10.0" in note
    assert fitness.problems == []


def test_a_rare_level_is_not_suggested_for_the_public_schema(tmp_path):
    assert assess(*write_site(tmp_path, doctors=19)).notes == []


def test_an_excluded_level_is_not_named(tmp_path):
    assert assess(*write_site(tmp_path, doctors=20, include={"degree": {"one_of": ["none"]}})).notes == []


def test_an_unlisted_class_loses_its_rows(tmp_path):
    (note,) = assess(*write_site(tmp_path, doctors=20, task="classification", target="degree")).notes
    assert "left out" in note
