"""A site's `min_rows` setting makes it refuse an exact study (one without DP) that would reveal too small a group.

The minimum counts persons, applies to every non-empty group (*cell*), and never changes a sum. A *crossed* cell is a
combination of two categories, such as a ward and an outcome. A small crossed cell causes only a warning.
"""

from dataclasses import replace

import numpy as np
import pytest

from fedbucket.client.assignment import Assignment
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import Agreement, ClientSettings
from fedbucket.protocol.sums import SUM
from fedbucket.studies.check.table_check import check_table, describe_findings
from fedbucket.studies.propose.start import first_model
from fedbucket.tables.checks.fitness import assess
from tests.support.data.tables import NUMERIC, PRIVACY, schema, table_settings

INPUTS = {"age": NUMERIC, "days": NUMERIC, "ward": {"kind": "category", "levels": ["a", "b", "c", "empty"]}}
STUDIES = {
    "baseline groups": {"model": "statistics", "baseline": {"by": "ward"}},
    "baseline levels": {"model": "statistics"},
    "validation groups": {"model": "validation", "validation": {"column": "age", "by": "ward"}},
    "survival curves": {
        "model": "survival",
        "survival": {"time": "days", "event": "1", "grid": [5.0], "group": "ward", "inputs": []},
    },
    "regression levels": {"model": "glm", "glm": {"family": "binomial"}},
}


def open_site(folder, persons_in_c, min_rows, privacy=None, **table):
    """Return a site with 30 persons in each of the wards a and b, and `persons_in_c` with 25 visits each in ward c."""
    wards_and_outcomes = [("a", 0), ("b", 0), ("a", 1), ("b", 1)] * 15
    rows = []
    for person, (ward, outcome) in enumerate(wards_and_outcomes):
        age = 0.1 + person / 100  # ages and days are arbitrary
        days = 1 + person % 7
        rows.append(f"p{person},{age:.2f},{days},{ward},{outcome}")
    for _visit in range(25):
        for person in range(persons_in_c):
            outcome = person % 2
            rows.append(f"q{person},0.5,3,c,{outcome}")
    (folder / "rows.csv").write_text("\n".join(["id,age,days,ward,y", *rows]))
    study = table_settings(
        table=schema(INPUTS, person="id", **table),
        privacy=privacy or {"mechanism": "none"},
        rounds=8 if table["model"] == "glm" else 1,
    )
    client = ClientSettings(id="a", data="rows.csv", min_rows=min_rows)
    return kind_of(study).open_site(SiteAccess(client, folder))


def send(site, round_=0):
    """Return the site's sum for a round."""
    study = site.settings
    agreement = Agreement(federation="study", task="table")
    assignment = Assignment(
        agreement,
        study,
        round_,
        first_model(None, study),
        mechanism=None,
        checkpointer=None,
        is_first=False,
    )
    return site.update(assignment).difference[SUM]


@pytest.mark.parametrize("table", STUDIES.values(), ids=STUDIES)
def test_a_group_with_too_few_persons_stops_every_round(tmp_path, table):
    site = open_site(tmp_path, persons_in_c=4, min_rows=5, **table)
    for round_ in range(site.settings.total_rounds):
        with pytest.raises(TaskError, match="ward = 'c'"):
            send(site, round_)


@pytest.mark.parametrize("table", STUDIES.values(), ids=STUDIES)
@pytest.mark.parametrize("persons_in_c", [0, 5])
def test_empty_and_large_enough_groups_get_the_unaltered_sum(tmp_path, table, persons_in_c):
    with_minimum = send(open_site(tmp_path, persons_in_c, min_rows=5, **table))
    without = send(open_site(tmp_path, persons_in_c, min_rows=None, **table))
    np.testing.assert_array_equal(with_minimum, without)


def test_the_visits_of_one_patient_do_not_meet_the_minimum(tmp_path):
    site = open_site(tmp_path, persons_in_c=1, min_rows=20, model="counts", include={"ward": {"one_of": ["c"]}})
    with pytest.raises(TaskError, match=r"one\sperson"):
        send(site)


@pytest.mark.parametrize(("min_rows", "fits"), [(None, True), (3, True), (4, False)])
def test_review_reports_and_checks_the_smallest_cell(tmp_path, min_rows, fits):
    """The smallest cell is a crossed one, which only warns. The three persons in ward c decide the check."""
    site = open_site(tmp_path, 3, min_rows, **STUDIES["baseline groups"])
    findings = check_table(assess(site.source, site.table), site.access.client, site.settings, site)
    assert findings.to_json()["smallest_cell"] == {"name": "ward = 'c' and y = '1'", "size": 1, "unit": "person"}
    assert "person with ward = 'c'" in "\n".join(describe_findings(findings, "rows.csv"))
    assert findings.to_json()["fits"] == fits


def test_a_private_study_has_no_minimum(tmp_path):
    assert send(open_site(tmp_path, persons_in_c=1, min_rows=5, privacy=PRIVACY, **STUDIES["baseline groups"])).any()


def test_high_minimum_allows_regression_on_a_category(tmp_path):
    """For a regression term, the minimum is capped at MAX_FOR_A_TERM (20), so wards of 30 persons pass."""
    assert send(open_site(tmp_path, persons_in_c=0, min_rows=50, **STUDIES["regression levels"])).any()


@pytest.mark.parametrize(("declared", "as_declared"), [(70, True), (20, False)])
def test_exact_study_accepts_a_declared_person_count(tmp_path, declared, as_declared):
    """The site has 70 persons in 310 rows. A declared size may count either, and 20 matches neither."""
    site = open_site(tmp_path, persons_in_c=10, min_rows=5, **STUDIES["baseline groups"])
    settings = table_settings(
        table=site.table.model_dump(mode="json"), privacy={"mechanism": "none"}, examples=declared, rounds=1
    )
    findings = check_table(assess(site.source, site.table), site.access.client, settings, site)
    assert findings.to_json()["as_declared"] == as_declared
    assert "belong to one person" not in "\n".join(describe_findings(findings, "rows.csv"))


def open_without_person(folder, rows, table, person=None):
    """Return a site in a study without a person column. `person` is the column that the site itself declares."""
    (folder / "rows.csv").write_text("\n".join(["id,age,days,ward,y", *rows]))
    study = table_settings(table=schema(INPUTS, **table), privacy={"mechanism": "none"}, rounds=1)
    client = ClientSettings(id="a", data="rows.csv", min_rows=5, person=person)
    return kind_of(study).open_site(SiteAccess(client, folder))


@pytest.mark.parametrize("table", [{"model": "counts"}, {"model": "additive"}, STUDIES["baseline groups"]])
def test_minimum_uses_the_members_person_column(tmp_path, table):
    def open_with(identifiers, person="id"):
        rows = []
        for identifier in identifiers:
            for number in range(20):
                outcome = number % 2
                rows.append(f"{identifier},0.{number},3,a,{outcome}")
        return open_without_person(tmp_path, rows, table, person)

    with pytest.raises(TaskError, match=r"four\spersons"):
        send(open_with(["p", "q", "r", "s", ""]))  # rows without an identifier count as no person
    five_persons = ["p", "q", "r", "s", "t"]
    np.testing.assert_array_equal(send(open_with(five_persons)), send(open_with(five_persons, person=None)))


@pytest.mark.parametrize(("measured", "fits"), [(0, True), (1, False), (5, True)])
def test_minimum_applies_to_non_missing_values_per_group(tmp_path, measured, fits):
    """Both wards have 20 rows. All rows of ward a have a value in `days`, but only `measured` rows of ward b do."""
    ward_a = [("3", "a")] * 20
    ward_b_measured = [("3", "b")] * measured
    ward_b_missing = [("", "b")] * (20 - measured)
    days_and_wards = ward_a + ward_b_measured + ward_b_missing
    rows = [f"{n},0.5,{days},{ward},{n % 2}" for n, (days, ward) in enumerate(days_and_wards)]
    site = open_without_person(tmp_path, rows, STUDIES["baseline groups"])
    assert check_table(assess(site.source, site.table), site.access.client, site.settings, site).fits == fits
    if not fits:
        with pytest.raises(TaskError, match="ward = 'b' and a value in days"):
            send(site)


def test_a_crossed_cell_below_the_minimum_is_a_warning(tmp_path):
    # Ward c meets the minimum, but only two of its five persons have the outcome 1.
    site = open_site(tmp_path, persons_in_c=5, min_rows=5, **STUDIES["baseline groups"])
    findings = check_table(assess(site.source, site.table), site.access.client, site.settings, site)
    assert [notice.code for notice in findings.notices] == ["small-crossed-cell"]


def test_unused_held_out_rows_are_reported_beside_a_crossed_cell(tmp_path):
    site = open_site(tmp_path, persons_in_c=5, min_rows=5, **STUDIES["baseline groups"])
    findings = check_table(assess(site.source, site.table), site.access.client, site.settings, site)
    checked = findings.checked.model_copy(update={"held_out": 3})  # fewer than `min_rows`, so they are not used
    lines = describe_findings(replace(findings, checked=checked), "rows.csv")
    assert "3 held-out rows are fewer" in " ".join(lines)
