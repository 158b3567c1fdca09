"""Under differential privacy, one row cannot decide whether a member takes part.

A row also affects only one set of sums: either the training sums or the evaluation sums.
"""

from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest
from hypothesis import HealthCheck, given, reject, settings
from hypothesis import strategies as st

from fedbucket.client.assignment import Assignment
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.site import SiteAccess
from fedbucket.protocol.consortium.invitations import Invitation
from fedbucket.protocol.errors import PrivacyError, SettingsError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.settings import Agreement, ClientSettings
from fedbucket.protocol.sums import SUM
from fedbucket.protocol.weights import layout
from fedbucket.studies.audit.hostile_tables import generate_rows, honest_states, hostile_state
from fedbucket.studies.check.table_check import check_table
from fedbucket.studies.members.joining import Draft
from fedbucket.studies.propose.start import describe_noise_level, first_model
from fedbucket.table_models.additive.learner import AdditiveLearner
from fedbucket.table_models.sums.learner import StudyParameters, run_in_memory
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.rows.columns import Split
from fedbucket.ui.cli.consortium.join import check_data
from tests.support.data.tables import NUMERIC, patients, schema, table_of, table_settings
from tests.support.studies.extreme_studies import (
    HEADER,
    ORDINARY,
    PRIVATE_SUM_MODELS,
    WARD,
    extra_rows,
    studies,
    write_rows,
)


def open_site(study, path):
    client = ClientSettings(id="a", data=str(path))
    return kind_of(study).open_site(SiteAccess(client, path.parent))


def fits(study, path):
    site = open_site(study, path)
    return check_table(assess(path, study.table, is_private=True), site.access.client, study, site).fits


@pytest.mark.lengthy
@pytest.mark.parametrize("model", PRIVATE_SUM_MODELS)
@settings(max_examples=20, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data(), extra=extra_rows, seed=st.integers(0, 99))
def test_one_row_cannot_prevent_an_answer(model, data, extra, seed):
    try:
        study = table_settings(examples=30, **data.draw(studies(model)))
        # Called only for its exception, to discard a study that the coordinator could not start.
        describe_noise_level(study, first_model(None, study))
    except SettingsError, PrivacyError:
        reject()
    learner = kind_of(study).learner
    generator = np.random.default_rng(seed)
    with np.errstate(all="ignore"):
        states = list(honest_states(learner, generate_rows(study.table, 30, generator)))
    with TemporaryDirectory() as folder:
        ordinary_path = write_rows(Path(folder, "ordinary.csv"), ORDINARY)
        extended_path = write_rows(Path(folder, "extended.csv"), [*ORDINARY, extra])
        assert fits(study, ordinary_path) == fits(study, extended_path)
        sites = [open_site(study, ordinary_path), open_site(study, extended_path)]
        for round_, honest in enumerate(states):
            mechanism = mechanism_of(study, "a", round_)
            # A dishonest parent may send any state, even one with random or non-finite tensors.
            state = layout.dump(hostile_state(honest, generator), {})
            assignment = Assignment(Agreement(federation="study", task="table"), study, round_, state, mechanism, None)
            without, with_ = (site.update(assignment).difference for site in sites)
            # Person p0 already has rows, so their contribution is replaced, not added.
            same_person = study.protects_persons and extra[HEADER.index("id")] == "p0"
            sensitivity = 2 if same_person else 1
            assert np.linalg.norm(with_[SUM] - without[SUM]) <= sensitivity
            noised_update = mechanism.release(with_, generator.standard_normal)[0]
            assert np.isfinite(noised_update[SUM]).all()


@pytest.mark.parametrize(
    "column",
    [
        NUMERIC | {"range": [-1e308, 1e308]},
        NUMERIC | {"range": [0, 1e-300]},
        NUMERIC | {"centre": 0, "scale": 1e-300},
        NUMERIC | {"missing": 1e300},
        {"kind": "date", "format": "%Y %d %d"},
        {"kind": "date", "format": "%Q"},
    ],
)
def test_unsafe_column_settings_are_refused(column):
    with pytest.raises(SettingsError, match=r"table\.columns\.x"):
        table_settings(table=schema({"x": column}))


def test_a_row_that_cannot_be_computed_counts_as_zero(monkeypatch):
    learner = AdditiveLearner(StudyParameters(table_of({"age": NUMERIC}), rounds=2, rows=100, noise_sd=1.0))
    rows = generate_rows(learner.study.table, 21, np.random.default_rng(0))
    sum_rows = learner.sum_rows
    faulty_row = 13
    others = rows.take(np.arange(21) != faulty_row)
    state = learner.initial_state()
    expected = learner.row_sum(0, state, Split(others, others))

    def sum_with_faulty_row(round_, state, batch):
        has_faulty_row = rows.values["age"][faulty_row] in batch.values["age"]
        fault = np.nan if has_faulty_row else 0
        return sum_rows(round_, state, batch) + fault

    monkeypatch.setattr(learner, "sum_rows", sum_with_faulty_row)
    np.testing.assert_allclose(learner.row_sum(0, state, Split(rows, rows)), expected)


def test_a_card_does_not_show_who_meets_the_criteria(tmp_path):
    """The row count that a member declares on its card must not depend on the inclusion criteria."""
    study = table_settings(table=schema({"age": NUMERIC}, include={"age": {"at_least": 97.0}}))
    invitation = Invitation(consortium="grove", id="1" * 64, parent="gs://p", table=study.table, privacy=study.privacy)
    declared = set()
    # None of the 30 ordinary rows meets the criterion. The added row, of age 97, does.
    for rows in (ORDINARY, [*ORDINARY, [97, *ORDINARY[0][1:]]]):
        write_rows(tmp_path / "rows.csv", rows)
        draft = Draft(tmp_path / "client.toml", 'id = "a"\ndata = "rows.csv"')
        _, examples = check_data(draft, invitation, None)
        declared.add(examples)
    assert declared == {30}  # the estimated training rows, rounded up to tens


def test_misspelled_class_is_refused(tmp_path):
    rows = [[*inputs, "sick" if outcome else "0"] for *inputs, outcome in ORDINARY * 3]  # the schema expects "1"
    assert not fits(table_settings(table=schema({"age": NUMERIC})), write_rows(tmp_path / "rows.csv", rows))


@pytest.mark.parametrize(
    ("inputs", "holdout", "condition"),
    [({"age": NUMERIC}, "inputs", "inputs corrected"), ({"ward": WARD}, "secret", "while identical rows arrive")],
)
def test_the_statement_names_what_can_move_a_row(inputs, holdout, condition):
    assert condition in str(privacy_statement(table_settings(table=schema(inputs, holdout=holdout))))


@pytest.mark.parametrize(("inputs", "is_warned"), [({"age": NUMERIC}, True), ({"age": NUMERIC, "ph": NUMERIC}, False)])
def test_a_stored_model_with_a_grouped_holdout_warns(inputs, is_warned):
    """The warning is for fewer than 10,000 combinations of inputs, where a numeric input counts as 100 values.

    `age` alone has 100 combinations, and adding `ph` gives 100 × 100, which is enough.
    """
    study = table_settings(table=schema(inputs, holdout="inputs", method=2))
    generator = np.random.default_rng(0)
    current = kind_of(table_settings(table=schema(inputs)))
    state = run_in_memory(current.learner, Split(patients(2400, generator), patients(600, generator)))
    model = current.load(TableModelFile(study.table, state, ""), "test")
    assert any("held out together" in warning for warning in model.warnings) == is_warned
