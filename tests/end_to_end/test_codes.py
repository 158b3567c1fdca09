"""One table gives the same exact results as codes, as labels, from SPSS and from Stata, also in one consortium."""

import json
import shutil
import tomllib

import numpy as np
import pandas as pd
import pyreadstat
import pytest
import statsmodels.formula.api as smf

import fedbucket
from fedbucket.client.consortium.bindings import find_bound_table, list_changes, observe_table
from fedbucket.client.consortium.own_codes import with_own_codes
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import read_client
from fedbucket.studies.members.member_access import open_member
from tests.support.studies.cardio import approve, finish
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy

CODEBOOK = """name,type,levels,limits,label,missing
sex,category,1 = male; 2 = female,,Sex of the patient,
ward,category,1 = medicine; 2 = surgery; 3 = <b>icu</b>; 9 = missing,,,
children,integer,0 = none; 8 = eight or more,0 to 8,,
age,integer,,18 to 110,,{age_code}
died,category,{died},,,
"""
LABELS = {
    "sex": {1: "male", 2: "female"},
    "ward": {1: "medicine", 2: "surgery", 3: "<b>icu</b>", 9: "missing"},
    "died": {1: "yes", 2: "no"},
    "children": {0: "none", 8: "eight or more"},
}
NUMBER_LABELS = {"age": {999: "keine Angabe", 998: "keine Angabe"}}
FILES = {"codes": "rows.csv", "labels": "rows.csv", "spss": "rows.sav", "stata": "rows.dta"}


def make_rows(rows=400):
    random = np.random.default_rng(0)
    frame = pd.DataFrame({"sex": random.integers(1, 3, rows), "children": random.poisson(3, rows).clip(0, 8)})
    frame["ward"] = random.choice([1, 2, 3, 9], rows, p=[0.3, 0.3, 0.3, 0.1])
    frame["age"] = np.where(random.random(rows) < 0.1, 999, random.integers(20, 90, rows))
    frame["died"] = np.where(random.logistic(size=rows) < 1.5 * (frame.sex == 2) - 0.3 * frame.children, 1, 2)
    return frame


def write_site(folder, form, frame, age_code=999, died="1 = yes; 2 = no"):
    folder.mkdir(exist_ok=True)
    (folder / "codebook.csv").write_text(CODEBOOK.format(age_code=age_code, died=died))
    frame = frame.replace({"age": {999: age_code}})
    path = folder / FILES[form]
    if form == "codes":
        frame.to_csv(path, index=False)
    elif form == "labels":  # as REDCap exports them, with the questions as headings
        frame.astype(object).replace(LABELS).rename(columns={"sex": "Sex of the patient:"}).to_csv(path, index=False)
    else:
        write = pyreadstat.write_sav if form == "spss" else pyreadstat.write_dta
        write(frame, path, variable_value_labels=LABELS | NUMBER_LABELS)


def form_consortium(root, sites, options="--no-privacy"):
    """Return the parties of a consortium whose `sites` have written their files, and what each saw on joining."""
    parties = Parties(root)
    shutil.copy(root / next(iter(sites)) / "codebook.csv", root / "parent")
    parties.run("parent", f"new first --dictionary codebook.csv --target died --model glm {options}")
    parties.parent("invite first/federation.toml --name cardio --yes")
    join = f"join {parties.invitation} --budget 10 --no-require-dp --dictionary codebook.csv --yes"
    seen = {site: parties.run(site, f"{join} --id {site} --data {FILES[form]}") for site, form in sites.items()}
    parties.parent("admit " + " ".join(str(parties.card(site)) for site in sites))
    return parties, seen


def fit_pooled(frame):
    frame = frame.assign(event=(frame.died == 1).astype(int), site=frame.index % len(FILES))
    complete = frame[(frame.age != 999) & (frame.ward != 9)]
    return smf.logit("event ~ C(sex) + C(ward) + children + age + C(site)", complete).fit(disp=False).params


@pytest.fixture(scope="module")
def mixed(tmp_path_factory):
    """A consortium in which each site has a quarter of the rows in another form, and two have other missing codes."""
    root = tmp_path_factory.mktemp("mixed")
    for number, form in enumerate(FILES):
        write_site(root / form, form, make_rows()[number::4], age_code=999 - number % 2)
    parties, _ = form_consortium(root, {form: form for form in FILES})
    options = "--target died --model glm --no-privacy --label 'sex=Sex of the patient'"
    parties.run("parent", f"new odds --dictionary {parties.url} {options}")
    return parties


def test_a_draft_from_the_bucket_has_the_labels_and_only_shared_codes(mixed):
    columns = tomllib.loads((mixed.root / "parent/odds/federation.toml").read_text())["table"]["columns"]
    assert columns["died"]["levels"] == ["2", "1"]
    assert columns["sex"]["level_labels"] == {"1": "male", "2": "female"}
    assert columns["ward"]["missing_codes"] == ["9", "missing"]
    assert "missing_codes" not in columns["age"]


def run_study(parties, sites, name, options=""):
    parties.parent(f"start odds/federation.toml --name {name} {options} --purpose Test --yes")
    reviews = [approve(parties, site, name) for site in sites]
    finish(parties, sites, name)
    return reviews


def test_the_mixed_baseline_table_is_that_of_the_pooled_rows(mixed):
    reviews = run_study(mixed, FILES, "base", "--statistics --by sex")
    assert "2 = 'female'" in reviews[0]
    table = mixed.parent("statistics --study base")
    frame = make_rows()
    women = frame[frame.sex == 2]
    ages = frame.age[frame.age != 999]
    assert f"patient: female n = {len(women)}" in table
    assert f"age Mean (SD) {ages.mean():.1f} ({ages.std():.1f})" in table
    assert f"children Mean (SD) {frame.children.mean():.1f} ({frame.children.std():.1f})" in table
    assert "Missing" not in table.partition("children")[2].partition("died")[0]
    for label, rows in {"yes": frame.died == 1, "surgery": frame.ward == 2, "(missing)": frame.ward == 9}.items():
        assert f" {label} {rows.sum()} (" in table


@pytest.fixture(scope="module")
def odds(mixed):
    run_study(mixed, FILES, "odds")
    return fedbucket.open(mixed.url, "odds").model()


def test_the_mixed_odds_ratios_are_those_of_the_pooled_rows(mixed, odds):
    expected = fit_pooled(make_rows())
    fitted = {row.term: row.estimate for row in odds.estimates.coefficients}
    terms = {"sex: 2": "C(sex)[T.2]", "ward: 3": "C(ward)[T.3]", "children": "children", "age": "age"}
    assert {term: fitted[term] for term in terms} == pytest.approx(
        {term: expected[name] for term, name in terms.items()}
    )
    mixed.parent("report --study odds --out odds.html")
    page = (mixed.root / "parent/odds.html").read_text()
    assert "female vs male" in page
    assert "sex: 2 (female)" in page
    assert "<b>icu" not in page


def test_predict_reads_every_form(mixed, odds):
    frame = make_rows().query("age != 999 and ward != 9")
    predictions = set()
    for form, name in FILES.items():
        write_site(mixed.root / "new", form, frame)
        mixed.parent(f"predict --study odds ../new/{name} --out {form}.csv")
        predictions.add((mixed.root / f"parent/{form}.csv").read_text())
    (text,) = predictions
    assert text.startswith("prediction,probability_2,probability_1")


def test_a_members_dictionary_finds_headings_that_no_study_labels(tmp_path):
    sites = {"north": "labels", "south": "codes"}
    for site, form in sites.items():
        write_site(tmp_path / site, form, make_rows(100))
    parties, seen = form_consortium(tmp_path, sites, "--no-privacy --input children")
    assert "lacks" not in seen["north"]
    parties.run("parent", f"new later --dictionary {parties.url} --target died --model glm --no-privacy --input sex")
    parties.parent("start later/federation.toml --purpose Test --yes")
    assert "Approved" in approve(parties, "north", "later")


@pytest.mark.parametrize("option", ["--sites 3", "--site-column sex"])
def test_a_divided_file_keeps_a_number_with_many_refusals(tmp_path, option):
    parties = Parties(tmp_path)
    write_site(tmp_path / "parent", "spss", make_rows())
    output = parties.run("parent", f"new split --from rows.sav {option} --target died --model glm --no-privacy")
    columns = tomllib.loads((tmp_path / "parent/split/federation.toml").read_text())["table"]["columns"]
    assert columns["age"]["kind"] == "numeric"
    assert "'age' has 999 = 'keine Angabe'" in output
    assert "'ward' has 9 = " not in output


class TestOppositeCodes:
    @pytest.fixture
    def parties(self, tmp_path):
        write_site(tmp_path / "north", "codes", make_rows(100))
        write_site(tmp_path / "south", "codes", make_rows(101), died="1 = no; 2 = yes")
        parties, self.seen = form_consortium(tmp_path, {"north": "codes", "south": "codes"})
        return parties

    def test_every_step_shows_them_until_the_site_maps_them(self, parties):
        both = "has 1 = 'no' and 2 = 'yes', and the study has 1 = 'yes' and 2 = 'no'"
        assert both in self.seen["south"]
        assert "1 = 'no' and 2 = 'yes', instead of 1 = 'yes' and 2 = 'no', at south" in parties.parent("tables")
        started = parties.parent("start first/federation.toml --purpose Test --yes")
        assert "dictionary of south, 'died' has 1 = 'no'" in started
        refusal = approve(parties, "south", "first", status=1)
        assert both in refusal
        assert 'levels = { 1 = "2", 2 = "1" }' in refusal
        assert both in parties.run("south", "check client.toml", status=1)
        with (parties.root / "south/client.toml").open("a") as file:
            file.write('\n[file.columns.died]\nlevels = { 1 = "2", 2 = "1" }\n')
        assert "Approved" in approve(parties, "south", "first")

    def test_other_wording_only_warns_and_an_approval_fixes_the_missing_codes(self, parties):
        folder = parties.root / "south"
        write_site(folder, "codes", make_rows(100), age_code=888, died="1 = deceased; 2 = alive")
        parties.run("south", "offer client.toml --dictionary codebook.csv --yes")
        parties.parent("start first/federation.toml --purpose Test --yes")
        assert "worded differently" in approve(parties, "south", "first")
        write_site(folder, "codes", make_rows(100), age_code=777)
        parties.run("south", "offer client.toml --dictionary codebook.csv --yes")
        client = with_own_codes(read_client(folder / "client.toml"), read_settings(parties.store, "cardio.first"))
        assert client.file.column("age").missing == ("888",)


class TestNumberedValues:
    """The files number the values that occur. The codebook calls the column a number, and lacks their labels."""

    @pytest.fixture
    def parties(self, tmp_path):
        self.sites = {"north": "stata", "south": "stata"}
        for rows, site in enumerate(self.sites, start=200):
            frame = make_rows(rows)
            write_site(tmp_path / site, "stata", frame)
            frame["children"] = pd.Categorical(np.resize(["many", "some"], rows))
            frame.to_stata(tmp_path / site / "rows.dta", write_index=False)
        parties, self.seen = form_consortium(tmp_path, self.sites, "--input children --input sex")
        return parties

    def declare_fixed_codes(self, parties):
        with (parties.root / "north/client.toml").open("a") as file:
            file.write("\n[file]\nfixed_codes = true\n")

    def check(self, parties, options=""):
        return json.loads(parties.run("north", f"check client.toml --json {options}"))

    def test_a_private_study_reads_no_code_until_the_site_declares_them_fixed(self, parties):
        assert "`fixed_codes = true`" in self.seen["north"]
        parties.parent("start first/federation.toml --purpose Test --yes")
        assert "`fixed_codes = true`" in approve(parties, "north", "first")
        assert self.check(parties)["columns"]["children"]["missing"] == 200
        self.declare_fixed_codes(parties)
        assert self.check(parties)["columns"]["children"]["missing"] == 0
        assert "`fixed_codes` of 'children' was not set" in list_table_changes(parties, "north", "first")[0]

    def test_an_exact_study_never_writes_the_line(self, parties):
        parties.run(
            "parent", "new exact --dictionary codebook.csv --target died --model glm --no-privacy --input children"
        )
        parties.parent("start exact/federation.toml --purpose Test --yes")
        assert "only because they lie within" in approve(parties, "north", "exact")
        assert self.check(parties, "--fix")["columns"]["children"]["missing"] == 0
        assert "fixed_codes" not in (parties.root / "north/client.toml").read_text()
        self.declare_fixed_codes(parties)
        assert list_table_changes(parties, "north", "exact") == []

    def test_an_approval_from_before_the_marks_is_not_checked_by_another_reading(self, parties):
        parties.parent("start first/federation.toml --purpose Test --yes")
        approve(parties, "north", "first")
        for name in ("labels.json", "reading.json"):
            (mark,) = (parties.root / "north").rglob(f"approvals/first/{name}")
            mark.unlink()
        assert "retired reading" in parties.run("north", "check client.toml", status=1)


def list_table_changes(parties, site, study):
    member = open_member(parties.root / site / "client.toml")
    settings = read_settings(parties.store, f"cardio.{study}")
    changes = list_changes(find_bound_table(member, settings.name), observe_table(member, settings), member.folder)
    return [change for change in changes if "children" in change]


def test_join_and_offer_warn_of_an_amount_that_counts_as_missing(tmp_path):
    sites = {"north": "codes", "south": "codes"}
    for rows, site in enumerate(sites, start=100):
        write_site(tmp_path / site, "codes", make_rows(rows))
    codebook = tmp_path / "south/codebook.csv"
    codebook.write_text(codebook.read_text().replace("0 = none; 8", "88 = none; 8"))
    parties, seen = form_consortium(tmp_path, sites)
    assert "'children' has 88 = 'none'" in seen["south"]
    assert "states an amount" not in seen["north"]
    codebook.write_text(codebook.read_text().replace("88 =", "77 ="))
    assert "'children' has 77 = 'none'" in parties.run("south", "offer client.toml --dictionary codebook.csv --yes")


def test_a_members_guessed_missing_code_is_named_where_the_study_counts_it(tmp_path):
    write_site(tmp_path / "north", "codes", make_rows())
    codebook = tmp_path / "north/codebook.csv"
    codebook.write_text(codebook.read_text().replace("8 = eight or more,0 to 8", "8 = top category,0 to 7"))
    parties, seen = form_consortium(tmp_path, {"north": "codes"})
    assert "These codes count as missing: 'ward' has 9 = 'missing'; 'children' has 8 = 'top category'" in seen["north"]

    (tmp_path / "parent/codebook.csv").write_text(codebook.read_text().replace("0 to 7", "0 to 8"))
    parties.run("parent", "new second --dictionary codebook.csv --target died --model glm --no-privacy")
    proposal = parties.parent("start second/federation.toml --purpose Test --yes")
    assert "has the missing code 8 = 'top category', which is a value in the study" in proposal
    review = parties.approve("second", "north")
    assert "makes codes missing that are values in the study: 'children' has 8 = 'top category'" in review
