"""The commands for counts, baseline tables and validations handle a site with unusual or faulty data."""

import json
import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner

import fedbucket
from fedbucket.local.simulator import Simulator
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.stores import open_store
from fedbucket.reports.content.reader import read_result
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.ui.cli import main
from tests.support.data.tables import NUMERIC, table_of
from tests.support.studies.parties import DRAFT, Parties

FEDERATION_FILE = "study/federation.toml"


@pytest.fixture
def cli(tmp_path, monkeypatch):
    """Run a command line in an empty folder, and return its output on one line."""
    monkeypatch.chdir(tmp_path)
    # Run the sites without a pool of worker processes, and keep the commands from adding a global log handler.
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.statistics.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.progress.log_above_progress_line", lambda: None)

    def run(line, status=0):
        result = CliRunner().invoke(main, line.split())
        assert result.exit_code == status, f"{result.output}\n{result.exception!r}"
        output = result.stdout if "--json" in line else result.output
        return " ".join(output.split())

    return run


def write(**frames):
    """Write one CSV file per site, and return the `--from` option that names the files."""
    for name, frame in frames.items():
        frame.to_csv(f"{name}.csv", index=False)
    return "--from " + " ".join(f"{name}.csv" for name in frames)


def patients(seed=0, rows=400):
    random = np.random.default_rng(seed)
    risk = random.uniform(0.001, 0.2, rows).round(4)
    age = random.integers(20, 90, rows)
    died = random.random(rows) < risk
    return pd.DataFrame({"age": age, "risk": risk, "died": died.astype(int)})


def insured():
    """Return 600 rows. A third are minors, half lack an insurer, 7 have a unique ward, and 3 lack a ward."""
    ward = ["a", "b"] * 300
    ward[:7] = [f"rare{row}" for row in range(7)]
    ward[7:10] = [""] * 3
    return pd.DataFrame({"age": [15, 40, 55] * 200, "ward": ward, "insurer": ["public", "", "private", ""] * 150})


@pytest.mark.lengthy
@pytest.mark.parametrize(("target_option", "eligible"), [("", 400), ("--target insurer", 200)])
def test_a_count_needs_an_outcome_only_if_one_was_named(cli, target_option, eligible, caplog):
    cli(f"new study --include age>=18 --no-privacy {target_option} {write(a=insured())}")
    report = json.loads(cli(f"statistics {FEDERATION_FILE} --counts --per-site --json"))
    assert report["eligible"]["overall"]["value"] == eligible
    warnings = report["row_flow"]["site_warnings"]
    if target_option:
        (warning,) = warnings
        assert "(insurer)" in warning
    else:
        assert warnings == []
    assert "examples are declared" not in caplog.text


@pytest.mark.lengthy
def test_exact_table_separates_missing_from_rare_values(cli):
    cli(f"new study --no-privacy {write(a=insured())}")
    lines = json.loads(cli(f"statistics {FEDERATION_FILE} --json"))["baseline"]["lines"]
    counts = {(line["column"], line["level"]): line["cells"][0]["value"] for line in lines if line["level"]}
    assert counts["ward", "(other)"] == 7
    assert counts["ward", "(missing)"] == 3
    assert counts["insurer", "(other)"] == 0
    assert counts["insurer", "(missing)"] == 300


@pytest.mark.lengthy
def test_per_site_count_starts_from_a_masked_draft(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("basel", "genoa", "porto")
    draft = DRAFT.replace('holdout = "secret"', "outcome_required = false").replace("quorum = 2", "quorum = 3")
    (tmp_path / "parent" / "federation.toml").write_text(draft + "[secure_aggregation]\n")
    parties.parent("start federation.toml --counts --per-site --name eligible --purpose Count --yes")
    count = read_settings(open_store(parties.url), "cardio.eligible")
    assert count.secure_aggregation is None
    assert count.table.outcome is None


def test_shared_category_is_not_taken_for_a_person_id(cli):
    """The name "account" suggests an identifier of persons, but every site has the same four values."""
    frames = {name: patients(ord(name)).assign(account=["none", "low", "high", "debt"] * 100) for name in "abcd"}
    cli(f"new study --target died {write(**frames)}")
    table = read_federation(Path(FEDERATION_FILE)).table
    assert table.person is None
    assert "account" in table.inputs


@pytest.mark.lengthy
@pytest.mark.parametrize(("option", "meaning"), [("", "divided equally among"), ("--no-privacy", "rows, not persons")])
def test_baseline_outputs_explain_what_is_counted(cli, option, meaning):
    visits = patients().assign(patient_id=np.arange(400) // 4)[["patient_id", "died", "age"]]
    cli(f"new study --target died --person patient_id {option} {write(a=visits)}")
    assert meaning in cli(f"statistics {FEDERATION_FILE}")
    for file in ("baseline.csv", "statistics.html"):
        assert meaning in Path("runs/study", file).read_text(encoding="utf-8")


@pytest.mark.lengthy
def test_risks_in_percent_are_refused_at_that_site(cli):
    files = write(a=patients(0), b=patients(1), c=patients(2).eval("risk = 100 * risk"))
    assert "'risk' in c.csv is not a risk from 0 to 1" in cli(f"new study --validate-column risk --target died {files}")
    cli("check study/clients/a.toml")
    assert "declare `factor = 0.01`" in cli("check study/clients/c.toml", status=1)
    assert "not risks from 0 to 1" in cli(f"run {FEDERATION_FILE}", status=1)
    with Path("study/clients/c.toml").open("a") as file:
        file.write("\n[file.columns.risk]\nfactor = 0.01\n")
    assert "WARNING" not in cli("check study/clients/c.toml")


@pytest.mark.parametrize(("invalid_risks", "is_refused"), [(0, False), (1, False), (19, False), (20, True)])
@pytest.mark.parametrize("criteria", [{}, {"include": {"age": {"at_least": 89.0}}}])
def test_one_invalid_risk_cannot_decide_the_verdict(tmp_path, invalid_risks, is_refused, criteria):
    """A table is refused once 20 of its risks lie outside 0 to 1.

    The count covers all rows, so narrow inclusion criteria cannot aim the check at one person.
    """
    frame = patients().rename(columns={"died": "y"})
    frame.loc[frame.index < invalid_risks, "risk"] = 5.0
    frame.to_csv(tmp_path / "a.csv", index=False)
    columns = {"age": NUMERIC, "risk": NUMERIC | {"range": [0, 100]}}
    table = table_of(columns, method=2, model="validation", validation={"column": "risk"}, **criteria)
    assert bool(judge_table(tmp_path / "a.csv", table).problems) == is_refused


def test_score_warnings_name_the_input_and_file(cli):
    Path("score.TOML").write_text('link = "logit"\nintercept = -4\n[coefficients]\nage = 0.03\n')
    gaps = patients(0)
    gaps["age"] = gaps.age.mask(gaps.index < 30)  # the first 30 ages are missing
    # Site b has an event in every 20th row, and gives the age in months.
    died = (np.arange(800) % 20 == 19).astype(int)
    files = write(a=gaps, b=patients(1, 800).assign(died=died).eval("age = 12 * age"))
    new = f"new study --validate score.TOML --target died {files}"
    assert "'age' is typically about" in cli(new, status=1)
    printed = cli(f"{new} --same-unit age")
    assert "'age' in a.csv is missing, unlisted or not valid in 30 of 400 rows" in printed
    assert "in b.csv has 40 events where the predictions expect" in printed
    assert "check the unit and coding of 'age'" in cli("check study/clients/b.toml")


@pytest.mark.lengthy
def test_cox_validation_reports_short_follow_up(cli):
    """The site "short" follows its patients for 12 months, so its 400 rows cannot validate a risk at 24 months."""
    frames = {}
    for seed, (site, end) in enumerate({"long": 36, "short": 12}.items()):
        age = patients(seed).age
        mean_survival = 40 * np.exp(-0.04 * (age - 60))  # 40 months at age 60, and about 4 % less per further year
        time = np.random.default_rng(seed).exponential(mean_survival)
        died = (time < end).astype(int)
        frames[site] = pd.DataFrame({"age": age, "months": np.minimum(time, end) + 0.01, "died": died})
    files = write(**frames)
    cli("new cox --time months --event died --no-privacy --from long.csv")
    cli("run cox/federation.toml")
    cli(f"new study --validate cox --horizon 24 --no-privacy {files}")
    assert "short left out 100 % of its included rows" in cli(f"run {FEDERATION_FILE}")
    summary = json.loads(Path("runs/study/summary.json").read_text(encoding="utf-8"))
    counts = {
        category: round(count["value"]) for category, count in summary["row_flow"]["counts"].items() if count["value"]
    }
    assert counts == {"unpredicted": 400, "used": 400}
    assert summary["validation"]["sites"]["short"]["metrics"]["concordance"]["value"] > 0.6
    assert "We excluded rows at a site without events" in Path("runs/study/report.html").read_text(encoding="utf-8")


@pytest.mark.lengthy
def test_private_validation_counts_unscorable_rows(cli):
    cli(f"new fit --model glm --target died --input log(age) --no-privacy {write(a=patients())}")
    cli("run fit/federation.toml")
    # At site c, 200 rows have age 0, for which log(age) is undefined.
    with_zero_ages = patients(2)
    with_zero_ages.loc[with_zero_ages.index < 200, "age"] = 0
    files = write(b=patients(1), c=with_zero_ages)
    cli(f"new study --validate fit --epsilon 4 {files}")
    flow = json.loads(cli(f"run {FEDERATION_FILE} --json"))["row_flow"]
    assert flow["counts"]["incomplete"]["value"] == pytest.approx(200, abs=15)
    assert [warning.split()[0] for warning in flow["site_warnings"]] == ["c"]


@pytest.mark.lengthy
def test_validation_marks_narrow_intervals_and_shows_a_site_without_events(cli):
    # Each patient has four rows. The intervals treat these as independent, and so are too narrow.
    visits = patients().assign(patient_id=np.arange(400) // 4)
    files = write(a=visits, b=visits.assign(died=0))
    cli(f"new study --validate-column risk --target died --person patient_id --no-privacy {files}")
    assert "(too narrow 95 % CI" in cli(f"run {FEDERATION_FILE}")
    # The interval of observed over expected events at site b, which has no events.
    assert "(0.00 to 0.09)" in Path("runs/study/report.html").read_text(encoding="utf-8")


@pytest.mark.lengthy
def test_calibration_warning_ignores_small_sites(cli):
    with_three_events = patients(1).assign(died=[1] * 3 + [0] * 397)
    small_without_events = patients(2, rows=25).assign(died=0)
    files = write(a=patients(0), b=with_three_events, c=small_without_events)
    cli(f"new study --validate-column risk --target died --no-privacy {files}")
    printed = cli(f"run {FEDERATION_FILE}")
    # Matches, for example, "far off: observed over expected was 0.03 (0.01 to 0.09) at b."
    ratio = r"(?P<ratio>[\d.]+)"
    interval = r"\(.*?\)"
    sites = r"(?P<sites>.+?)"
    warning = re.search(rf"far off: observed over expected was {ratio} {interval} at {sites}\.", printed)
    expected_events = patients(1).risk.sum()
    assert float(warning["ratio"]) == pytest.approx(3 / expected_events, abs=0.005)
    assert warning["sites"] == "b"


@pytest.mark.parametrize(("high", "warns"), [(100, False), (1000, True)])
def test_loose_bounds_warning_stays_out_of_the_draft(cli, high, warns):
    """The ages span 20 to 89, which is under a quarter of the range from 0 to 1000."""
    printed = cli(f"new study --model glm --family gaussian --target age --bounds 0 {high} {write(a=patients())}")
    has_warning = "a quarter of its bounds" in printed
    assert has_warning == warns
    assert "quarter" not in Path(FEDERATION_FILE).read_text()


@pytest.mark.lengthy
def test_the_noised_total_of_a_count_has_its_margin(cli):
    frame = patients(rows=4000)
    cli(f"new study --model glm --family poisson --target age --input risk --bounds 0 100 {write(a=frame)}")
    cli(f"run {FEDERATION_FILE} --no-baselines")
    report = Path("runs/study/report.html").read_text()
    # Matches, for example, "age adds up to 240,000 ± 1,200".
    match = re.search(r"age adds up to (?P<total>[\d,]+)\s±\s(?P<margin>[\d,]+)", report)
    total = int(match["total"].replace(",", ""))
    margin = int(match["margin"].replace(",", ""))
    assert abs(total - frame.age.sum()) < 3 * margin
    assert 3 * margin < frame.age.sum() / 10


@pytest.mark.lengthy
def test_withheld_level_causes_only_one_warning(cli):
    """The intercept is withheld whenever another term is, and gets no warning of its own."""
    died = [0, 1, 1] * 133 + [0]  # two of every three rows
    wards = ["rare"] * 21 + ["a", "b"] * 189 + ["a"]
    frame = patients(rows=400).assign(died=died, ward=wards)
    cli(f"new study --model glm --target died --input ward --reference ward=a --no-privacy {write(a=frame)}")
    cli(f"run {FEDERATION_FILE} --no-baselines")
    summary = fedbucket.open("runs/study").summary
    # Set the withheld terms by hand. In a private run, they would depend on the random noise.
    reasons = {"(intercept)": "another term is withheld", "ward: rare": "too few rows"}
    for coefficient in summary["regression"]["coefficients"]:
        coefficient["withheld"] = reasons.get(coefficient["term"])
    withheld = [notice.sentence for notice in read_result(summary).notices if notice.code == "withheld"]
    assert withheld == ["No interval for ward: rare."]
