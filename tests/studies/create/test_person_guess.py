"""Codes are not taken for persons if their name or an option says what they are."""

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.protocol.errors import OpenQuestions
from fedbucket.tables.checks.repeats import find_repeats
from fedbucket.tables.schema.code_systems import names_code_system
from tests.support.federations.connected import run_successfully
from tests.support.studies.member_folders import run, text

pytestmark = pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")


def simulate(name, codes=40, rows=1200):
    """Return rows with a unique `id`, and a column of equally frequent codes such as J1007."""
    random = np.random.default_rng(1)
    values = [f"J{1000 + 7 * (row % codes)}" for row in random.permutation(rows)]
    columns = {"id": range(rows), name: values, "age": random.integers(20, 90, rows)}
    return pd.DataFrame(columns | {"died": random.integers(0, 2, rows)})


def propose(frame, **options):
    return fedbucket.new({"north": frame[:600], "south": frame[600:]}, **{"target": "died", **options})


def ask_person(draft, *arguments, **options):
    """Return the column about which a draft asks."""
    with pytest.raises(OpenQuestions) as stop:
        draft(*arguments, **options)
    (question,) = stop.value.questions
    assert {answer.value for answer in question.answers} == {question.column, ""}
    return question.column


def read_notices(study, name):
    return " ".join(str(notice) for notice in study.notices if name in str(notice))


@pytest.mark.parametrize(
    "name", ["zip", "ZIPCode", "patient_postcode", "Postal Code", "icd10", "ICD9_DGNS_CD_1", "hcpcs_code", "cptCode"]
)
def test_code_systems_are_known(name):
    assert names_code_system(name)


@pytest.mark.parametrize("name", ["study_code", "code", "icd_patient", "icd_id", "id_zip", "basic", "post", "zipper"])
def test_other_names_may_identify(name):
    assert not names_code_system(name)


@pytest.mark.lengthy
@pytest.mark.parametrize("name", ["hcpcs_code", "postcode"])
def test_known_codes_are_levels(name):
    study = propose(simulate(name))
    assert study.settings.table.person is None
    assert len(study.settings.table.columns[name].levels) == 40
    assert not read_notices(study, name)


@pytest.mark.lengthy
@pytest.mark.parametrize("options", [{}, {"model": "glm"}, {"person": ""}], ids=str)
def test_other_codes_are_never_levels_by_default(options):
    study = propose(simulate("study_code"), **options)
    assert "J1007" not in study.settings.to_bytes().decode()
    assert study.settings.table.person is None  # its rows share no attribute
    assert bool(read_notices(study, "count as independent")) == ("person" not in options)


@pytest.mark.lengthy
def test_a_named_person_gets_no_warning():
    study = propose(simulate("study_code"), person="study_code")
    assert study.settings.table.person == "study_code"
    assert not read_notices(study, "study_code")


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "options",
    [
        {"categories": ["drug"]},
        {"inputs": ["drug", "age"]},
        {"model": "glm", "references": {"drug": "J1007"}},
        {"model": "glm", "main_input": "drug"},
        {"model": "statistics", "target": None, "inputs": ["drug", "age"]},
    ],
    ids=str,
)
def test_an_option_overrules_the_guess(options):
    study = propose(simulate("drug"), **options)
    assert study.settings.table.person is None
    assert len(study.settings.table.columns["drug"].levels) == 40
    assert "person=" in read_notices(study, "looks like an identifier")


@pytest.mark.lengthy
def test_random_sites_share_the_codes(tmp_path):
    simulate("drug").to_csv(tmp_path / "rows.csv", index=False)
    options = ("--sites", 2, "--target", "died", "--category", "drug")
    run_successfully("new", tmp_path / "study", "--from", tmp_path / "rows.csv", *options)
    sites = [pd.read_csv(file) for file in (tmp_path / "study").glob("*/site-*.csv")]
    assert [site.drug.nunique() for site in sites] == [40, 40]


@pytest.mark.lengthy
def test_the_real_person_is_found_beside_named_codes():
    frame = simulate("drug").assign(study_code=[f"P-{row // 2:05}" for row in range(1200)])
    frame["sex"] = np.random.default_rng(0).choice(["f", "m"], 600).repeat(2)
    assert ask_person(propose, frame, categories=["drug"]) == "study_code"


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("name", "codes", "has_hint"), [("billing_code", 40, True), ("billing_code", 400, False), ("mrn", 40, False)]
)
def test_codes_beside_the_person_get_a_hint(name, codes, has_hint):
    study = propose(simulate(name, codes), person="id")
    assert name not in study.settings.table.columns
    assert (f"categories=['{name}']" in read_notices(study, name)) == has_hint


@pytest.mark.lengthy
def test_an_estimator_still_finds_the_person():
    frame = simulate_panel("patient_id")
    estimator = fedbucket.FederatedClassifier(n_sites=2, privacy=False).fit(frame.drop(columns="died"), frame.died)
    assert estimator.model_.table.person == "patient_id"


def simulate_visits(name, persons_per_site, visits, has_sex=True):
    """Return three sites whose persons have `visits` rows each. No site has enough persons for `new` to guess them."""
    random = np.random.default_rng(0)
    rows = persons_per_site * visits
    sites = {}
    for number, site in enumerate(["north", "south", "west"]):
        identifiers = 4001 + 100 * number + np.arange(rows) // visits
        columns = {name: identifiers, "age": random.normal(60, 9, rows).round(1), "died": random.integers(0, 2, rows)}
        if has_sex:
            columns["sex"] = random.choice(["f", "m"], persons_per_site).repeat(visits)
        sites[site] = pd.DataFrame(columns)
    return sites


@pytest.mark.lengthy
@pytest.mark.parametrize("options", [{}, {"model": "glm"}, {"inputs": ["age"]}, {"model": "statistics"}], ids=str)
@pytest.mark.parametrize("name", ["ID", "resident_id", "childid"])
def test_an_identifier_that_repeats_a_few_times_is_the_person(name, options):
    settings = fedbucket.new(simulate_visits(name, 17, 5), target="died", **options).settings
    assert settings.table.person == name
    assert name not in settings.table.columns
    assert settings.guarantee.unit == "person"


def simulate_panel(name, persons=200):
    """Return rows that are sorted by identifiers with gaps. Each person has one to five rows, and a fixed sex."""
    random = np.random.default_rng(0)
    person = np.repeat(np.arange(persons), random.integers(1, 6, persons))
    identifiers = np.sort(random.choice(np.arange(1, 2 * persons), persons, replace=False))
    columns = {name: identifiers[person], "sex": random.choice(["f", "m"], persons)[person]}
    return pd.DataFrame(
        columns | {"age": random.normal(60, 9, len(person)), "died": random.integers(0, 2, len(person))}
    )


@pytest.mark.lengthy
@pytest.mark.parametrize(("name", "is_shuffled"), [("childid", True), ("mom", False)])
def test_random_sites_keep_a_persons_rows_together(tmp_path, name, is_shuffled):
    frame = simulate_panel(name)
    frame = frame.sample(frac=1, random_state=0) if is_shuffled else frame
    frame.to_csv(tmp_path / "rows.csv", index=False)
    command = ["new", tmp_path / "study", "--from", tmp_path / "rows.csv", "--sites", 12, "--target", "died"]
    if name == "mom":
        assert "--person mom" in text(run(*command))
        command += ["--person", name]
    run_successfully(*command)
    assert f'person = "{name}"' in (tmp_path / "study/federation.toml").read_text()
    sites = [pd.read_csv(file) for file in (tmp_path / "study").glob("*/site-*.csv")]
    assert sum(site[name].nunique() for site in sites) == 200


@pytest.mark.lengthy
@pytest.mark.parametrize(("name", "first_digits"), [("pupil", 9), ("ref", 9), ("ref", 8)])
def test_long_numbers_of_one_width_are_asked_about_in_any_order(name, first_digits):
    frame = simulate_panel(name).sample(frac=1, random_state=0)
    frame[name] = 200_000_011 + 1_000_003 * frame[name]
    frame.loc[0, name] %= 10**first_digits  # a typing error can drop a digit
    assert ask_person(fedbucket.new, frame, sites=3, target="died") == name


@pytest.mark.lengthy
def test_amounts_of_one_width_are_no_persons():
    frame = simulate_panel("price").sample(frac=1, random_state=0)
    frame["price"] = np.random.default_rng(0).integers(200, 900, len(frame)) * 1000
    assert fedbucket.new(frame, sites=3, target="died").settings.table.person is None


@pytest.mark.lengthy
@pytest.mark.parametrize("form", ["L-{:05}", "{}"])
def test_a_footnote_does_not_hide_the_person(tmp_path, form):
    frame = simulate_panel("loanid")
    frame["loanid"] = frame.loanid.map(form.format)
    frame.to_csv(tmp_path / "south.csv", index=False)
    (tmp_path / "north.csv").write_text(frame.to_csv(index=False) + "Source: finance department,,,\n")
    files = {site: tmp_path / f"{site}.csv" for site in ("north", "south")}
    assert ask_person(fedbucket.new, files, target="died") == "loanid"


@pytest.mark.lengthy
@pytest.mark.parametrize("name", ["lipid", "paid", "mother"])
def test_a_measurement_is_no_person_whatever_its_name(name):
    values = np.random.default_rng(1).normal(200, 40, 1200).round()
    table = propose(simulate("drug").assign(drug=1, **{name: values.astype(int)})).settings.table
    assert table.person is None
    assert table.columns[name].kind == "numeric"


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("name", "persons_per_site", "visits", "options"),
    [
        ("ID", 12, 20, {"model": "glm", "inputs": ["age"]}),
        ("childid", 40, 12, {}),
        ("childid", 40, 5, {"inputs": ["childid", "age"]}),
        ("Pig", 24, 12, {"model": "glm", "inputs": ["age"], "privacy": False}),
        ("Pig", 24, 12, {"model": "glm", "inputs": ["age"]}),
    ],
    ids=str,
)
def test_a_doubtful_identifier_that_repeats_needs_a_decision(name, persons_per_site, visits, options):
    sites = simulate_visits(name, persons_per_site, visits, has_sex=name == "Pig" or visits == 5)
    with pytest.raises(OpenQuestions, match=f"'{name}'.* up to {visits} rows per value"):
        fedbucket.new(sites, target="died", **options)
    assert fedbucket.new(sites, target="died", person="", **options).settings.table.person is None


@pytest.mark.lengthy
@pytest.mark.parametrize(("visits", "options"), [(1, {}), (5, {"person": "ID"}), (5, {"person": ""})], ids=str)
def test_a_unique_or_settled_identifier_gets_no_warning(visits, options):
    sites = simulate_visits("ID", 85 // visits, visits)
    study = fedbucket.new(sites, target="died", model="glm", inputs=["age"], privacy=False, **options)
    assert not read_notices(study, "rows per value")


@pytest.mark.parametrize(("name", "repeats"), [("hcpcs_code", 0), ("study_code", 1)])
def test_a_review_takes_no_known_codes_for_persons(tmp_path, name, repeats):
    simulate(name).to_csv(tmp_path / "rows.csv", index=False)
    assert len(find_repeats(tmp_path / "rows.csv", person=None)) == repeats


@pytest.mark.lengthy
@pytest.mark.parametrize("options", [{}, {"model": "mlp"}, {"model": "statistics", "target": None}], ids=str)
def test_a_person_among_the_inputs_needs_a_decision(options):
    frame = simulate("patient_id").assign(ward=[1, 2] * 600)
    options |= {"inputs": ["patient_id", "age", "ward"]}
    assert ask_person(propose, frame, **options) == "patient_id"
    study = propose(frame, person="patient_id", **options)
    assert study.settings.table.person == "patient_id"
    assert "J1007" not in study.settings.to_bytes().decode()


@pytest.mark.lengthy
@pytest.mark.parametrize("term", ["patient_id", "log(patient_id)"])
def test_a_regression_refuses_a_person_as_its_input(term):
    with pytest.raises(fedbucket.FedbucketError, match="identifies a person"):
        propose(simulate("patient_id"), model="glm", inputs=[term, "age"], person="patient_id")


def test_a_dictionary_refuses_a_person_as_an_input(tmp_path):
    (tmp_path / "codebook.csv").write_text("name,type\npatient_id,integer\nage,number\ndied,yes/no\n")
    options = ("--target", "died", "--input", "patient_id", "--input", "age")
    result = run("new", tmp_path / "study", "--dictionary", tmp_path / "codebook.csv", *options)
    assert "'patient_id' cannot be used: it is an identifier" in text(result)


@pytest.mark.lengthy
def test_a_category_with_a_persons_name_needs_a_decision():
    options = {"inputs": ["patient_id", "age"], "categories": ["patient_id"]}
    with pytest.raises(fedbucket.FedbucketError, match="looks like an identifier"):
        propose(simulate("patient_id"), **options)
    study = propose(simulate("patient_id"), person="", **options)
    assert len(study.settings.table.columns["patient_id"].levels) == 40


@pytest.mark.lengthy
@pytest.mark.parametrize(("person", "is_stated"), [("", True), ("ID", False)])
def test_the_methods_state_that_rows_count_as_independent(person, is_stated):
    sites = simulate_visits("ID", 17, 5)
    study = fedbucket.new(sites, target="died", model="glm", inputs=["age"], privacy=False, person=person)
    methods = study.run(quiet=True).result.methods
    assert ("treat all rows as independent" in methods) == is_stated
