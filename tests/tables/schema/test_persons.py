"""Privacy per person: finding the person column, holding out whole persons, bounding their effect, and the ledger."""

import csv
from dataclasses import replace

import numpy as np
import pytest

from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.ledger.round_account import spending_of
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.protocol.errors import LedgerError, SettingsError, TaskError
from fedbucket.protocol.settings import Budget, read_client, read_federation
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.studies.audit.hostile_tables import honest_states, hostile_state
from fedbucket.studies.create.trial import federation_from
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.tables.rows.columns import Columns, person_weights, read_split
from fedbucket.tables.schema.proposal import propose
from tests.support.data.tables import PATIENTS, PRIVACY, fit, patients, schema, table_of, table_settings

PERSON = PRIVACY | {"unit": "person"}


def write(path, header, rows):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([header, *rows] if header else rows)
    return path


def visits(person, count, generator):
    """Return `count` random rows of one person, with the columns id, age, ph, ward and y."""
    rows = patients(count, generator).values
    return [[person, age, ph, "abc"[ward], y] for age, ph, ward, y in zip(*rows.values(), strict=True)]


def rows_with_repeated_ids(rows_per_id):
    """Return 400 rows of an ID, an age and an outcome. The IDs are not consecutive numbers."""
    rows = []
    for row in range(400):
        person_id = 13 * (row // rows_per_id)
        age = row % 17
        outcome = row % 2
        rows.append([person_id, age, outcome])
    return rows


def by_person(**more):
    return table_settings(privacy=PERSON, table=schema(PATIENTS, person="id"), **more)


@pytest.mark.lengthy
@pytest.mark.parametrize("count", [1, 7, 1000])
def test_removing_a_person_moves_every_sum_by_at_most_the_bound(tmp_path, generator, count):
    """The bound is 1 in every round, both for the model state of a real fit and for one that an attacker chooses."""
    settings = by_person()
    header = ["id", *PATIENTS, "y"]
    learner = learner_of(settings)
    others = []
    for number in range(60):
        visit_count = 1 + number % 4
        others += visits(f"p{number}", visit_count, generator)
    without = read_split(write(tmp_path / "without.csv", header, others), settings.table, per_person=True)
    states = list(honest_states(learner, without.training))
    largest_moves = np.zeros(settings.total_rounds)
    for person in ("x1", "x2", "x3", "x4", "x5", "x6", "x7", "x8"):
        # The added person has `count` rows. About three quarters are identical, so that their effects add up.
        varied_count = count // 4
        identical_rows = visits(person, 1, generator) * (count - varied_count)
        rows = [*others, *identical_rows, *visits(person, varied_count, generator)]
        shuffled_rows = [rows[index] for index in generator.permutation(len(rows))]
        file = write(tmp_path / "with.csv", header, shuffled_rows)
        with_person = read_split(file, settings.table, per_person=True)
        for round_, honest in enumerate(states):
            for state in (honest, hostile_state(honest, generator)):
                moved = np.linalg.norm(
                    learner.row_sum(round_, state, with_person) - learner.row_sum(round_, state, without)
                )
                largest_moves[round_] = np.maximum(largest_moves[round_], moved)
    assert (largest_moves <= 1).all()
    # Some of the eight persons are trained on and others are held out, so the sum of every round must have moved.
    assert (largest_moves > 0.3).all()
    # Control, on the last person's file: without `per_person`, a person's rows no longer share a total weight of 1.
    unweighted_with = learner.row_sum(0, states[0], read_split(file, settings.table))
    unweighted_without = learner.row_sum(0, states[0], read_split(tmp_path / "without.csv", settings.table))
    if count > 1:
        assert np.linalg.norm(unweighted_with - unweighted_without) > 2, "unweighted rows exceed the bound"


def test_persons_are_held_out_whole_and_anonymous_rows_dropped(tmp_path):
    # Person n has the age n, so the ages in a set show which persons it holds.
    rows = []
    for outcome in (0, 1, 0):  # three visits per person
        rows += [[f"p{n}", n, 7.4, "a", outcome] for n in range(500)]
    rows.append(["", 999, 7.4, "a", 1])  # an anonymous row
    split = read_split(write(tmp_path / "a.csv", ["id", *PATIENTS, "y"], rows), by_person().table, per_person=True)
    trained, held_out = (set(side.values["age"]) for side in split)
    assert trained | held_out == set(range(500))
    assert not trained & held_out
    assert split.held_out.weights.sum() == pytest.approx(len(held_out))  # each person's rows weigh 1 in total
    assert 70 < len(held_out) < 130


@pytest.mark.lengthy
def test_more_rows_per_person_do_not_hurt(generator):
    table = table_of(PATIENTS)
    test = patients(6000, generator)
    losses = []
    for seed in range(8):
        rows = patients(2500, generator)
        five_per_person = Columns(rows.values, person_weights(np.arange(2500) // 5))
        one_per_person = rows.take(slice(0, None, 5))
        seed_losses = []
        for training in (five_per_person, one_per_person):
            model, *_ = fit(table, training, seed=seed)
            metrics = measure(model.outputs(test.values), test.values["y"])
            seed_losses.append(metrics["log_loss"])
        losses.append(seed_losses)
    with_five, with_one = np.mean(losses, axis=0)
    assert with_five <= with_one


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("column", "form"),
    [("MRN", "{}"), ("USUBJID", "S1-{}"), ("patient_nbr", "{}"), ("customerID", "C{}")],
)
@pytest.mark.parametrize("rows_per_person", [2, 72])
def test_new_finds_the_person_column_and_proposes_that_unit(tmp_path, generator, column, form, rows_per_person):
    rows = []
    for person in range(60):
        identifier = form.format(7001 + 13 * person)
        for visit, row in enumerate(visits(identifier, rows_per_person, generator)):
            rows.append([f"v{person}-{visit}", "fm"[person % 2], *row])
    file = write(tmp_path / "north.csv", ["visit_id", "sex", column, *PATIENTS, "y"], rows)
    _, proposal = federation_from(tmp_path / "study", [file])
    settings = read_federation(tmp_path / "study/federation.toml")
    assert settings.table.person == column
    assert settings.guarantee.unit == "person"
    assert proposal.persons.most_rows == rows_per_person
    assert read_client(tmp_path / "study/clients/north.toml").budget.unit == "person"
    assert settings.client[0].examples in (40, 50, 60)  # 60 persons, less a held-out fifth, rounded
    assert "7001" not in (tmp_path / "study/federation.toml").read_text()  # no identifier is published


def test_the_person_column_can_be_named_or_declined(tmp_path, generator):
    rows = []
    for person in range(60):
        household = person // 2
        record_number = 7001 + 13 * person
        rows += [[household, *visit] for visit in visits(record_number, 3, generator)]
    file = write(tmp_path / "north.csv", ["household", "MRN", *PATIENTS, "y"], rows)
    assert propose([file], person="household").table.person == "household"
    declined = propose([file], person="").table
    assert declined.person is None
    assert "MRN" in declined.ignore
    with pytest.raises(TaskError, match=r"person: .*'nobody'"):
        propose([file], person="nobody")


def test_level_needs_twenty_persons_to_be_proposed(tmp_path):
    # "isolation" has 190 rows, but only 19 persons.
    rows = []
    for person in range(80):
        ward = "isolation" if person < 19 else "ab"[person % 2]
        outcome = int(person % 3 == 1)
        rows += [[7001 + person, ward, outcome]] * 10
    proposal = propose([write(tmp_path / "a.csv", ["MRN", "ward", "y"], rows)])
    assert proposal.table.columns["ward"].levels == ("a", "b")
    assert proposal.rare_levels == {"ward": 1}  # the number of levels that were left out


def test_missing_header_is_refused_without_quoting_the_row(tmp_path, generator):
    rows = []
    for number in range(7001, 7201):
        rows += visits(f"P{number}", 1, generator)
    with pytest.raises(TaskError, match="header") as refusal:
        propose([write(tmp_path / "a.csv", None, rows)])
    assert "P7001" not in str(refusal.value)
    # A first line of years is a header, although it holds numbers.
    years = []
    for row in range(200):
        yearly_values = generator.normal(50, 9, size=3).round(1)
        outcome = row % 2
        years.append([*yearly_values, outcome])
    table = propose([write(tmp_path / "b.csv", ["2019", "2020", "2021", "y"], years)]).table
    assert set(table.features) == {"2019", "2020", "2021"}


def test_a_ledger_keeps_one_person_column():
    ledger = Ledger(MemoryStore(lambda: 0.0), "data")
    budget = Budget(unit="person", adjacency="add-or-remove", epsilon=9.0, delta=1e-5)
    ledger.open("person", "add-or-remove", bytes(32))
    spending = spending_of(mechanism_of(by_person(), "a"), 0)
    ledger.charge(budget, spending)
    with pytest.raises(LedgerError, match=r"'id'.*'visit'"):
        ledger.charge(budget, replace(spending, settings_sha256="0" * 64, person="visit"))


@pytest.mark.parametrize(
    ("sections", "named"),
    [
        ({"table": None, "train": {"learning_rate": 0.1}}, "PyTorch task"),
        ({}, "table.person: is missing"),
        ({"table": schema(PATIENTS, person="age")}, "cannot be an input"),
    ],
)
def test_unit_person_needs_a_valid_person_column(sections, named):
    with pytest.raises(SettingsError, match=named):
        table_settings(privacy=PERSON, **sections)


def test_measurements_are_not_taken_for_persons_or_identifiers(tmp_path):
    # The names resemble identifiers, but "PT" can also be a prothrombin time, and "cell_number" a count of cells.
    rows = []
    for row in range(400):
        prothrombin_time = 11 + row % 40
        member = (row % 50) / 4
        cell_count = (row % 35) * 3
        outcome = row % 2
        rows.append([prothrombin_time, member, cell_count, outcome])
    table = propose([write(tmp_path / "a.csv", ["PT", "member", "cell_number", "y"], rows)]).table
    assert table.person is None
    assert set(table.features) == {"PT", "member", "cell_number"}


def test_unknown_patient_code_keeps_the_person_column(tmp_path):
    rows = []
    for row in range(400):
        patient_id = row % 50 - 1  # from -1 to 48, where -1 stands for an unknown patient
        x = row % 7
        y = row % 2
        rows.append([patient_id, x, y])
    assert propose([write(tmp_path / "a.csv", ["pt_id", "x", "y"], rows)]).table.person == "pt_id"


def test_the_numbered_header_that_pandas_writes_is_a_header(tmp_path):
    rows = []
    for row in range(200):
        inputs = [row % 7, row % 5, row % 3]
        target = row % 2
        rows.append([*inputs, target])
    assert set(propose([write(tmp_path / "a.csv", ["0", "1", "2", "target"], rows)]).table.features) == {"0", "1", "2"}


@pytest.mark.parametrize("column", ["nr", "idcode", "ID_no"])
def test_generic_identifier_is_the_person_column(tmp_path, column):
    rows = rows_with_repeated_ids(rows_per_id=8)
    assert propose([write(tmp_path / "a.csv", [column, "age", "y"], rows)]).table.person == column


@pytest.mark.parametrize(("rare", "kind"), [(1, "category"), (731, "numeric")])
def test_rare_flag_is_a_category_but_a_rare_number_is_not(tmp_path, rare, kind):
    rows = []
    for row in range(400):
        flag = rare if row < 7 else 0
        age = row % 17
        outcome = row % 2
        rows.append([flag, age, outcome])
    table = propose([write(tmp_path / "a.csv", ["flag", "age", "y"], rows)], model="additive").table
    assert table.columns["flag"].kind == kind
