"""Inclusion criteria, and the minimum number of rows in an *exact* sum, which a site sends without noise."""

from datetime import date

import numpy as np
import pytest

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.deployment.runtime.sites import open_site
from fedbucket.learners.prediction.input_check import InputCheck
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol.errors import SettingsError, TaskError
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.settings import ClientSettings, validate
from fedbucket.protocol.sums import SUM
from fedbucket.studies.check.table_check import check_table, describe_findings
from fedbucket.studies.propose.start import first_model
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.table_models.sums.table_sums import TableSums
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.rows.columns import parse_block, read_split
from fedbucket.tables.rows.encoding import read_rows
from fedbucket.tables.rows.inclusion import with_criteria
from tests.support.data.blocks import client_with
from tests.support.data.tables import PRIVACY, schema, table_of, table_settings

INPUTS = {
    "age": {"kind": "numeric", "range": [18, 90], "missing": 50.0},
    "day": {"kind": "date"},
    "ward": {"kind": "category", "levels": ["a", "b", "c"]},
}
ROWS = ["17,2020-01-01,a,0", "18,2020-01-02 13:30,b,1", "19,2020-01-03,c,0", ",2020-01-04,a,1", "70,,z,0"]
ADULTS = {"age": {"at_least": 18}}
NO_PRIVACY = {"mechanism": "none"}


def write(folder, rows, header="age,day,ward,y"):
    path = folder / f"{len(rows)}.csv"
    path.write_text("\n".join([header, *rows]) + "\n")
    return path


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(
    ("conditions", "ages"),
    [
        (["age >= 18"], [18, 19, 70]),
        (["age>18", "age < 70"], [19]),
        (["age = 19"], [19]),
        (["day <= 2020-01-02"], [17, 18]),
        (["ward in b, c"], [18, 19]),
        (["ward != a", "age ≤ 18"], [18]),
    ],
)
def test_rows_that_fail_a_criterion_or_lack_its_value_are_left_out(tmp_path, conditions, ages, version):
    table = with_criteria(table_of(INPUTS, version=version), conditions)
    path = write(tmp_path, ROWS)
    training, held_out = read_split(path, table)
    included_ages = [*training.values["age"], *held_out.values["age"]]
    assert sorted(included_ages) == ages
    assert len(read_rows(path, table).targets) == len(ages)


@pytest.mark.parametrize("person", [None, "id"])
def test_excluded_rows_change_neither_split_nor_weights(tmp_path, person):
    rows = []
    adults = []
    for index in range(200):
        age = 16 + index % 5
        outcome = index % 2
        person_id = f"p{index % 37}"
        row = f"{age},2020-01-01,a,{outcome},{person_id}"
        rows.append(row)
        if age >= 18:
            adults.append(row)
    header = "age,day,ward,y,id"
    per_person = person is not None
    selected = read_split(write(tmp_path, rows, header), table_of(INPUTS, person=person, include=ADULTS), per_person)
    expected = read_split(write(tmp_path, adults, header), table_of(INPUTS, person=person), per_person)
    for actual_part, expected_part in zip(selected, expected, strict=True):
        assert len(expected_part) > 0
        np.testing.assert_array_equal(actual_part.values["age"], expected_part.values["age"])
        np.testing.assert_array_equal(actual_part.weights, expected_part.weights)


@pytest.mark.parametrize(
    ("include", "message"),
    [
        ({"height": {"above": 1}}, "names of"),
        ({"age": {"above": 18, "at_most": 18}}, "no value meets"),
        ({"day": {"above": "2020-01-01", "below": "2020-01-02"}}, "no value meets"),
        ({"age": {"above": 1, "at_least": 2}}, "one lower"),
        ({"age": {"above": "2020-01-01"}}, "numbers"),
        ({"day": {"above": 3}}, "dates"),
        ({"ward": {"above": 3}}, "category"),
        ({"ward": {"one_of": ["z"]}}, "'z'"),
        ({"y": {"one_of": ["1"]}}, "one class"),
    ],
)
def test_contradictory_criteria_are_refused(include, message):
    with pytest.raises(SettingsError, match=message):
        table_settings(table=schema(INPUTS, include=include))


@pytest.mark.parametrize("condition", ["age", "height > 3", "age > nan", "age in 1", "ward > a", "ward = z", "day > 3"])
def test_a_malformed_condition_is_refused(condition):
    with pytest.raises(SettingsError, match="expected"):
        with_criteria(table_of(INPUTS), [condition])


def test_empty_criteria_and_unset_baseline_are_not_published():
    """Older versions refuse settings with fields that they do not know."""
    published = table_settings(table=schema(INPUTS, include={"age": {}})).to_bytes()
    assert b"include" not in published
    assert b"baseline" not in published


@pytest.mark.parametrize("privacy", [PRIVACY, NO_PRIVACY])
def test_the_privacy_statement_names_the_criteria(privacy):
    settings = table_settings(table=schema(INPUTS, include=ADULTS), privacy=privacy)
    assert "age ≥ 18" in str(privacy_statement(settings))


def test_scoring_warns_of_rows_outside_the_criteria():
    table = table_of(INPUTS, include=ADULTS | {"y": {"one_of": ["0", "1"]}})
    block = {"age": ["17", "30", ""], "day": ["2020-01-01"] * 3, "ward": ["a"] * 3}
    check = InputCheck(table, ranges={"age": (0, 99), "day": (0, 1e6)})
    check.add(block, parse_block(table.features, block))
    # The age 17 and the missing age fail. The criterion on y is ignored, because rows to score have no outcome.
    assert check.list_notes()[-1].startswith("2 of 3 rows do not meet")


def test_scoring_names_a_criterion_that_it_cannot_check():
    table = table_of(INPUTS, include=ADULTS, model="glm", glm={"family": "binomial", "inputs": ["ward"]})
    block = {"ward": ["a"]}
    check = InputCheck(table, ranges={})
    check.add(block, parse_block(table.features, block))
    (note,) = check.list_notes()
    assert "age ≥ 18" in note


def test_scoring_warns_of_the_month_after_a_long_range():
    table = table_of(INPUTS)
    block = {"age": ["30"] * 2, "day": ["2019-12-31", "2020-01-15"], "ward": ["a"] * 2}
    # The model's dates span ten years. They end just before 31 December, which is close enough to get no warning.
    end = date(2019, 12, 31).toordinal() - 0.2
    check = InputCheck(table, ranges={"age": (0, 99), "day": (end - 3650, end)})
    check.add(block, parse_block(table.features, block))
    assert "1 of 2 values later" in " ".join(check.list_notes())


@pytest.mark.parametrize(
    ("listed", "levels"), [("'a, b'", ("a, b",)), ("('a', 'a, b')", ("a", "a, b")), ("'a', 'b'", ("a", "b"))]
)
def test_a_level_in_single_quotes_may_contain_a_comma(listed, levels):
    table = table_of({"ward": {"kind": "category", "levels": ["a", "b", "a, b"]}})
    assert with_criteria(table, [f"ward in {listed}"]).include["ward"].one_of == levels


def set_up_site(folder, min_rows, privacy, **table):
    """Set up a site with 78 rows, of which 60 are adults and so meet the criteria. Twenty adults have no ward.

    Return a function that computes the site's sum for a round, the findings of `check`, and the study's plan of rounds.
    """
    wards = ["a", "b", ""]
    rows = []
    for age in range(78):
        ward = wards[age % 3]
        outcome = age % 2
        rows.append(f"{age},2020-01-01,{ward},{outcome}")
    path = write(folder, rows)
    settings = table_settings(table=schema(INPUTS, include=ADULTS, **table), privacy=privacy)
    content = {"id": "a", "data": str(path), "min_rows": min_rows}
    client = validate(
        ClientSettings, content | {"agreement": [{"federation": "study", "task": "table"}]}, "client.toml"
    )

    def send(round_):
        model = first_model(None, settings)
        assignment = Assignment(client.agreement[0], settings, round_, model, None, NO_CHECKPOINTS)
        return TableSums(client, folder, None)(assignment).difference[SUM]

    opened = open_site(settings, SiteAccess(client, folder), None)
    findings = check_table(assess(path, settings.table), client, settings, opened)
    return send, findings, learner_of(settings).plan


def test_an_exact_sum_needs_the_minimum_of_complete_included_rows(tmp_path):
    glm = {"model": "glm", "glm": {"family": "binomial"}}
    send, findings, _ = set_up_site(tmp_path, min_rows=40, privacy=NO_PRIVACY, **glm)
    assert findings.to_json()["fits"]
    assert send(round_=0).any()
    send, findings, _ = set_up_site(tmp_path, min_rows=41, privacy=NO_PRIVACY, **glm)
    assert findings.to_json()["fits"] is False
    assert findings.to_json()["excluded"] == 18
    assert findings.to_json()["rows_in_exact_sums"] == 40
    lines = "\n".join(describe_findings(findings, "a.csv"))
    assert "60 of 78 rows meet" in lines
    assert "min_rows = 41" in lines
    with pytest.raises(TaskError, match="min_rows = 41"):
        send(round_=0)


@pytest.mark.parametrize(("min_rows", "is_sent"), [(1, True), (30, False)])
def test_too_few_held_out_rows_are_left_out_of_the_evaluation(tmp_path, min_rows, is_sent):
    """About a fifth of the 60 adults are held out. A site with fewer held-out rows than `min_rows` sends zeros."""
    send, _, plan = set_up_site(tmp_path, min_rows, NO_PRIVACY)
    assert send(round_=0).any()
    assert send(len(plan) - 1).any() == is_sent  # the last round evaluates the model


def test_minimum_does_not_apply_under_dp(tmp_path):
    send, findings, _ = set_up_site(tmp_path, min_rows=1000, privacy=PRIVACY)
    assert findings.to_json()["fits"]
    assert send(round_=0).any()


def test_private_pytorch_model_takes_no_criteria():
    """A client without included rows would stop, and the parent would see that."""
    columns = {"age": {"kind": "numeric", "range": [0, 100]}}
    train = {"learning_rate": 0.1, "batch_size": 32}
    table = schema(columns, model="logistic", include={"age": {"at_least": 99}})
    with pytest.raises(SettingsError, match="its silence would reveal"):
        table_settings(table=table, train=train)
    assert table_settings(table=table, train=train, privacy={"mechanism": "none"}).table.include


def test_a_table_is_parsed_again_only_if_it_has_changed(tmp_path):
    settings = table_settings(table=schema(INPUTS))
    path = write(tmp_path, ROWS)
    table_sums = TableSums(client_with(path), tmp_path, None)
    facts = table_sums.read(settings)
    assert table_sums.read(settings) is facts
    write(tmp_path, ROWS[:2]).replace(path)
    assert table_sums.read(settings) is not facts
