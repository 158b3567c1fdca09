"""Under differential privacy, one row decides neither whether a member takes part nor more than one set of sums."""

import csv
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest
from hypothesis import HealthCheck, given, reject, settings
from hypothesis import strategies as st

from fedbucket.audit.hostile_tables import honest_states, hostile_state, made_up_rows
from fedbucket.client.assignment import Assignment
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.commands.join import check_data
from fedbucket.consortium.joining import Draft
from fedbucket.exchange.errors import PrivacyError, SettingsError
from fedbucket.exchange.invitations import Invitation
from fedbucket.exchange.model_file import TableModelFile
from fedbucket.exchange.settings import Agreement, ClientSettings
from fedbucket.exchange.settings.models import MODELS
from fedbucket.exchange.statement import privacy_statement
from fedbucket.exchange.sums import SUM
from fedbucket.exchange.weights import layout
from fedbucket.learners.kinds import KINDS, kind_named, kind_of
from fedbucket.learners.site import SiteAccess
from fedbucket.learners.sums.kind import SumKind
from fedbucket.learners.sums.learner import Study, run_in_memory
from fedbucket.learners.sums.plans import learner_for
from fedbucket.operations.start import describe_noise_level, first_table_model
from fedbucket.operations.table_check import check_table
from fedbucket.tables.columns import Split, read_split
from fedbucket.tables.fitness import assess
from tests.support.tables import NUMERIC, PRIVACY, patients, schema, table_of, table_settings

PRIVATE_SUM_MODELS = [name for name in KINDS if issubclass(kind_named(name), SumKind) and MODELS[name].has_privacy]
PRIVATE_SUM_MODELS.remove("encoder")  # its rows are images or texts: see tests/learners/encoder
WARD = {"kind": "category", "levels": ["a", "b", "rare"]}
HEADER = ["age", "days", "seen", "ward", "id", "y"]
ORDINARY = [[30 + n, 1 + n % 9, f"2024-01-{13 + n % 9}", "ab"[n % 2], f"p{n // 2}", n % 3 % 2] for n in range(30)]

magnitudes = st.sampled_from([1.0, 50.0, 1e-30, 1e-9, 1e9, 1e30])
numbers = st.one_of(st.just(0.0), magnitudes, magnitudes.map(lambda value: -value))
cells = st.sampled_from(["", "0", "-1", "97", "5e-324", "1e-300", "1e308", "-1e308", "inf", "nan", "x"])
extra_rows = st.tuples(
    cells,
    cells,
    st.sampled_from(["", "0001-01-01", "9999-12-31", "2024-01-20", "x"]),
    st.sampled_from(["", "a", "rare", "x"]),
    st.sampled_from(["", "p0", "new"]),
    st.sampled_from(["0", "1", "", "x", "-1", "1e308"]),
)
ranges = st.lists(numbers, min_size=2, max_size=2, unique=True).map(sorted)
numerics = st.builds(
    lambda *parts: NUMERIC | {name: value for part in parts for name, value in part.items()},
    st.just({}) | st.fixed_dictionaries({"range": ranges}),
    st.just({}) | st.fixed_dictionaries({"centre": numbers, "scale": magnitudes}),
    st.just({}) | st.fixed_dictionaries({"missing": numbers | st.just("column")}),
)
criteria = st.sampled_from([{}, {"age": {"at_least": 97.0, "at_most": 97.0}}, {"ward": {"one_of": ["rare"]}}])


@st.composite
def validations(draw, is_numeric):
    slopes = st.sampled_from([0.0, 0.01, -1e12, 1e12])
    score = {
        "link": "log" if is_numeric else "logit",
        "coefficients": {"age": draw(slopes), "ward": {"a": draw(slopes)}},
    }
    section = draw(st.sampled_from([{"column": "age"}, {"score": score}])) | {
        "by": draw(st.sampled_from([None, "ward"]))
    }
    horizon = None if is_numeric else draw(st.sampled_from([None, 1e-9, 5.0, 1e12]))
    return section | ({"time": "days", "horizon": horizon} if horizon else {})


@st.composite
def studies(draw, model):
    """Return the content of a private study, from the edges of what a parent may choose."""
    family = draw(st.sampled_from(["binomial", "gaussian", "poisson"]))
    is_numeric = family != "binomial" and "regression" in MODELS[model].tasks
    date = {"kind": "date", "format": draw(st.sampled_from([None, "%Y-%m-%d"]))}
    inputs = {"age": draw(numerics), "days": draw(numerics), "seen": date, "ward": WARD}
    table = schema(
        inputs, 0 if is_numeric else 2, model=model, method=draw(st.sampled_from([2, 1])), include=draw(criteria)
    )
    if is_numeric:
        table["columns"]["y"] = NUMERIC | {"range": draw(ranges)}
    regression = {"version": draw(st.sampled_from([3, 2, 1])), "ridge": draw(st.just(0.0) | magnitudes)}
    if regression["version"] > 1 and draw(st.booleans()):
        regression |= {"inputs": ["log(age)", "ward"], "interactions": [["log(age)", "ward"]]}
    grid = draw(st.lists(magnitudes, min_size=1, max_size=3, unique=True).map(sorted))
    sections = {
        "glm": regression | {"family": family} | ({"exposure": "days"} if family == "poisson" else {}),
        "survival": regression | {"time": "days", "event": "1", "grid": grid, "group": "ward"},
    }
    if MODELS[model].is_report and (model != "statistics" or table["method"] == 2):
        table |= {"method": 2, "per_site": draw(st.booleans())}
        sections["validation"] = draw(validations(is_numeric))
    table |= {model: sections[model]} if model in sections else {}
    table |= {"baseline": {"by": "ward"}} if model == "statistics" and draw(st.booleans()) else {}
    unit = draw(st.sampled_from(["example", "person"]))
    table |= {"person": "id"} if unit == "person" else {}
    table["holdout"] = draw(st.sampled_from(["secret", "inputs"]))
    privacy = PRIVACY | {"unit": unit, "epsilon": draw(st.sampled_from([4.0, 0.01, 1000.0]))}
    return {"table": table, "privacy": privacy, "rounds": 1 if MODELS[model].is_report else 8}


def write_rows(path, rows, header=HEADER):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([header, *rows])
    return path


def open_site(study, path):
    client = ClientSettings(id="a", data=str(path))
    return kind_of(study).open_site(SiteAccess(client, path.parent))


def fits(study, path):
    site = open_site(study, path)
    return check_table(assess(path, study.table, is_private=True), site.access.client, study, site)["fits"]


@pytest.mark.lengthy
@pytest.mark.parametrize("model", PRIVATE_SUM_MODELS)
@settings(max_examples=20, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data(), extra=extra_rows, seed=st.integers(0, 99))
def test_an_accepted_study_is_answered_with_and_without_any_row(model, data, extra, seed):
    try:
        study = table_settings(examples=30, **data.draw(studies(model)))
        describe_noise_level(study, first_table_model(study))
    except (SettingsError, PrivacyError):
        reject()
    learner, generator = kind_of(study).learner, np.random.default_rng(seed)
    with np.errstate(all="ignore"):
        states = list(honest_states(learner, made_up_rows(study.table, 30, generator)))
    with TemporaryDirectory() as folder:
        paths = [write_rows(Path(folder, f"{n}.csv"), rows) for n, rows in enumerate([ORDINARY, [*ORDINARY, extra]])]
        assert fits(study, paths[0]) == fits(study, paths[1])
        sites = [open_site(study, path) for path in paths]
        for round_, honest in enumerate(states):
            mechanism, state = mechanism_of(study, "a", round_), layout.dump(hostile_state(honest, generator), {})
            assignment = Assignment(Agreement(federation="study", task="table"), study, round_, state, mechanism, None)
            without, with_ = (site.update(assignment).difference for site in sites)
            same_person = study.protects_persons and extra[4] == "p0"  # that person is replaced, not added
            assert np.linalg.norm(with_[SUM] - without[SUM]) <= 1 + same_person
            assert np.isfinite(mechanism.release(with_, generator.standard_normal)[0][SUM]).all()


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
def test_a_number_or_format_that_could_fail_on_a_row_is_refused(column):
    with pytest.raises(SettingsError, match=r"table\.columns\.x"):
        table_settings(table=schema({"x": column}))


def test_a_row_that_cannot_be_computed_counts_as_zero(monkeypatch):
    learner = learner_for(Study(table_of({"age": NUMERIC}), 2, 100, 1.0))
    rows, sound = made_up_rows(learner.study.table, 21, np.random.default_rng(0)), learner.sum_rows
    others, state = rows.take(np.arange(21) != 13), learner.initial_state()
    expected = learner.row_sum(0, state, Split(others, others))
    spoiled = lambda own: np.nan if rows.values["age"][13] in own.values["age"] else 0  # noqa: E731
    monkeypatch.setattr(learner, "sum_rows", lambda round_, state, own: sound(round_, state, own) + spoiled(own))
    np.testing.assert_allclose(learner.row_sum(0, state, Split(rows, rows)), expected)


def test_a_card_does_not_show_who_meets_the_criteria(tmp_path):
    study = table_settings(table=schema({"age": NUMERIC}, include={"age": {"at_least": 97.0}}))
    invitation = Invitation(consortium="grove", id="1" * 64, parent="gs://p", table=study.table, privacy=study.privacy)
    declared = set()
    for rows in (ORDINARY, [*ORDINARY, [97, *ORDINARY[0][1:]]]):
        write_rows(tmp_path / "rows.csv", rows)
        declared.add(check_data(Draft(tmp_path / "client.toml", 'id = "a"\ndata = "rows.csv"'), invitation, None)[1])
    assert declared == {30}


def test_a_class_that_is_spelled_otherwise_is_still_refused(tmp_path):
    rows = [[*row[:-1], "sick" if row[-1] else "0"] for row in ORDINARY * 3]
    assert not fits(table_settings(table=schema({"age": NUMERIC})), write_rows(tmp_path / "rows.csv", rows))


@pytest.mark.parametrize(("holdout", "is_stable"), [("inputs", True), ("divided", False)])
def test_a_row_keeps_its_set_while_other_rows_come_and_go(tmp_path, holdout, is_stable):
    table, generator = table_of({"age": NUMERIC}, holdout=holdout), np.random.default_rng(0)
    sets = {age: set() for age in range(12)}

    def sizes(rows):
        return np.array([*map(len, read_split(write_rows(tmp_path / "rows.csv", rows, ["age", "y"]), table))])

    for _ in range(8):
        others = generator.integers([12, 2], size=(generator.integers(60), 2)).tolist()
        without = sizes([[99, 0], *others])
        for age, found in sets.items():
            found.add(tuple(sizes([[99, 0], [age, generator.integers(2)], *others]) - without))
    assert set().union(*sets.values()) == {(1, 0), (0, 1)}
    assert all(len(found) == 1 for found in sets.values()) == is_stable


@pytest.mark.parametrize(
    ("inputs", "holdout", "condition"),
    [({"age": NUMERIC}, "inputs", "inputs corrected"), ({"ward": WARD}, "secret", "while identical rows arrive")],
)
def test_the_statement_names_what_can_move_a_row(inputs, holdout, condition):
    assert condition in str(privacy_statement(table_settings(table=schema(inputs, holdout=holdout))))


def test_no_category_is_held_out_as_a_whole(tmp_path):
    study = table_settings(table=schema({"ward": WARD}, holdout="inputs"))
    assert len(read_split(write_rows(tmp_path / "rows.csv", ORDINARY), study.table).training) == len(ORDINARY)
    assert kind_of(study).describe().notices[-1].code == "no-evaluation"


@pytest.mark.parametrize(("inputs", "is_warned"), [({"age": NUMERIC}, True), ({"age": NUMERIC, "ph": NUMERIC}, False)])
def test_an_evaluation_on_whole_groups_of_rows_says_so(inputs, is_warned):
    study, generator = table_settings(table=schema(inputs, holdout="inputs")), np.random.default_rng(0)
    kind = kind_of(study)
    state = run_in_memory(kind.learner, Split(patients(2400, generator), patients(600, generator)))
    model = kind.load(TableModelFile(study.table, state, ""), "test")
    assert any("held out together" in warning for warning in model.warnings) == is_warned
