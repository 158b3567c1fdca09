"""Everyday codings are refused or named by `new`, by a site's check, or in the result."""

import json
from collections import Counter
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.protocol.settings import read_federation
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.schema.codings import find_other_coding
from fedbucket.tables.schema.levels import may_flag_censoring
from tests.support.learners.table_studies import cli

pytestmark = pytest.mark.lengthy
RUN = "run study/federation.toml --simulate --no-baselines --out run"


@pytest.fixture
def sites(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    random = np.random.default_rng(0)
    frames = {}
    for site in ("hill", "lake", "port"):
        frame = pd.DataFrame({"age": random.integers(30, 90, 600), "sex": random.integers(2, size=600)})
        frame["risk"] = 0.1 + 0.5 * frame.sex + frame.age / 1000
        frame["days"] = (10 * frame.age + random.normal(0, 40, 600)).round()
        frames[site] = frame.assign(died=random.binomial(1, frame.risk))
    return frames


def say(line, status=0):
    return " ".join(cli(*line.split(), status=status).output.split())


def create(sites, options, status=0):
    for site, frame in sites.items():
        frame.to_csv(f"{site}.csv", index=False)
    return say(f"new study {options} --from hill.csv lake.csv port.csv", status)


def judge(frame):
    frame.to_csv("own.csv", index=False)
    return judge_table("own.csv", read_federation(Path("study/federation.toml")).table)


def test_names_of_censoring_flags():
    flags = ["CNSR", "cens", "os_cens", "isCensored", "PFSCNSR", "zensiert", "alive", "event_free"]
    others = ["died", "status", "census", "licensed"]
    assert [name for name in flags + others if may_flag_censoring(name, ["0", "1"])] == flags
    assert not may_flag_censoring("censoring", ["censored", "dead"])


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("kind", ["--input sex", "--validate-column risk --horizon 500"])
@pytest.mark.parametrize(("level", "warnings"), [(0, 0), (1, 1)])
def test_a_censoring_flag_needs_its_level(sites, kind, level, warnings):
    sites = {site: frame.rename(columns={"died": "CNSR"}) for site, frame in sites.items()}
    assert "(likelier): --event CNSR=0" in create(sites, f"{kind} --time days --event CNSR", status=1)
    create(sites, f"{kind} --time days --event CNSR={level}")
    assert len(judge(sites["hill"]).notices) == warnings


@pytest.mark.parametrize(
    ("column", "options", "status"),
    [
        ("sex", "--target died", 0),
        ("sex", "--target died --model glm --input sex", 0),
        ("sex", "--target died --model glm --input sex --reference sex=0", 0),
        ("died", "--target died", 1),
        ("died", "--target died --task classification", 0),
        ("died", "--target died --model glm", 1),
        ("died", "--time days --event died", 1),
    ],
)
def test_new_names_the_file_with_other_codes(sites, column, options, status):
    sites["lake"][column] += 1
    printed = create(sites, options, status)
    assert f"'{column}' is coded 1/2 in lake.csv, but 0/1 in hill.csv and port.csv" in printed
    assert "--reference" not in printed
    assert "pass --task" not in printed


@pytest.mark.parametrize(
    ("first", "second", "differ"),
    [
        ({"0": 970, "1": 30}, {"1": 970, "2": 30}, True),
        ({"0": 450, "1": 450, "9": 100}, {"1": 500, "2": 500}, True),
        ({"0": 500, "1": 500, "2": 1}, {"1": 500, "2": 500}, True),
        ({"F": 500, "M": 500}, {"M": 500, "W": 500}, True),
        ({"0": 500, "1": 480, "2": 20}, {"0": 500, "1": 500}, False),
        ({"1": 500, "2": 480, "3": 20}, {"1": 500, "2": 480, "4": 20}, False),
        ({"0": 3, "1": 20}, {"1": 20, "2": 3}, False),
        ({"2018": 500, "2019": 500}, {"2019": 500, "2020": 500}, False),
    ],
)
def test_a_rare_level_is_no_other_coding(first, second, differ):
    assert bool(find_other_coding({"a": Counter(first), "b": Counter(second)})) == differ


@pytest.mark.parametrize(
    ("options", "status", "words"),
    [
        ("--target died", 1, "--missing died=9"),
        ("--target died --model glm", 1, "--missing died=9"),
        ("--time days --event died", 1, "--missing died=9"),
        ("--time days --event died --missing died=9", 0, "'died' = '1'"),
    ],
)
def test_a_missing_code_in_the_outcome_is_named(sites, options, status, words):
    for frame in sites.values():
        frame.loc[:14, "died"] = 9
    assert words in create(sites, options, status)


def test_a_site_is_warned_of_its_codes_but_not_refused(sites):
    create(sites, "--target died")
    own = sites["hill"]
    assert not judge(own.assign(sex=0)).notices
    fitness = judge(own.assign(sex=np.where(own.index % 5, 1, 2), age=own.age.mask(own.index < 4, -9)))
    age, sex = sorted(notice.detail for notice in fitness.notices)
    assert '`missing = ["-9"]` in [file.columns.age]' in age
    assert "1/2 here, but 0/1" in sex
    assert not fitness.problems


@pytest.mark.parametrize("model", ["glm", "mlp"])
def test_run_and_check_name_a_code_that_was_added_after_new(sites, model):
    create(sites, f"--target died --model {model} --no-privacy --rounds 8")
    own = sites["lake"]
    own.assign(age=own.age.mask(own.index < 4, -9)).to_csv("lake.csv", index=False)
    advice = '`missing = ["-9"]`'
    printed = say(RUN)
    assert "lake: warning:" in printed
    assert printed.count(advice) == 1
    assert say("check study/clients/lake.toml").count(advice) == 1


def test_advice_maps_both_codes_of_a_shifted_outcome(sites):
    create(sites, "--target died")
    own = sites["hill"]
    (problem,) = judge(own.assign(died=own.died + 1)).problems
    assert '`levels = { "1" = "…", "2" = "…" }`' in problem


def test_a_regression_assumes_no_share_of_missing_values(sites):
    create(sites, "--target died --model glm --input age --input sex --no-privacy")
    say(f"{RUN} --set table.columns.age.missing=60.0")
    own = sites["hill"]
    own.assign(age=own.age.mask(own.index < 90)).to_csv("new.csv", index=False)
    assert "warning: 'age': 90 of 600 values missing" in say("predict run new.csv")


def test_one_code_is_found_in_a_sampled_column(sites):
    large = pd.concat([sites["hill"]] * 10, ignore_index=True)
    large["days"] += large.index / 10_000
    large.loc[1, "days"] = 9_999_999
    assert "9999999 in 'days'" in create(sites | {"hill": large}, "--target died")


@pytest.mark.parametrize(
    ("value", "privacy", "warns"), [(9e4, "", True), (950, "", False), (9e4, "--no-privacy", False)]
)
def test_extreme_outcomes_are_named_before_a_private_validation(sites, value, privacy, warns):
    sites["hill"].loc[:2, "days"] = value
    assert ("hill.csv has a few extreme" in create(sites, f"--validate-column age --target days {privacy}")) == warns
    assert ("a few extreme" in say("check study/clients/hill.toml")) == warns


@pytest.mark.parametrize(("event", "warns"), [(0, True), (1, False)])
def test_a_reversed_score_is_suggested(sites, event, warns):
    create(sites, f"--validate-column risk --event died={event} --no-privacy")
    assert ("may be reversed" in say(RUN)) == warns


def test_main_effects_state_where_they_apply_the_largest_first(sites):
    create(sites, "--target died --model glm --input age --input sex --interaction age:sex --no-privacy")
    printed = say(RUN)
    assert printed.index("1 vs 0, at age = 0") < printed.index("at sex = 0")
    coefficients = fedbucket.load("run/model.safetensors").estimates.coefficients.frame().set_index("term")
    assert coefficients.applies_at.dropna().to_dict() == {"age": "sex = 0", "sex: 1": "age = 0"}


@pytest.mark.slow
def test_only_whole_numbers_get_whole_quantiles(sites):
    random = np.random.default_rng(0)
    for site in sites:
        columns = {"rooms": 1 + random.poisson(2.1, 3000), "dose": random.normal(3.5, 1, 3000)}
        sites[site] = pd.DataFrame(columns | {"died": random.integers(2, size=3000)})
    create(sites, "--target died")
    assert "3 (2 to 4)" in say("statistics study/federation.toml")
    columns = json.loads(cli("statistics", "study/federation.toml", "--json").stdout)["columns"]
    assert columns["rooms"]["quantiles"]["0.5"] == "3"
    assert float(columns["dose"]["quantiles"]["0.5"]) == pytest.approx(3.5, abs=0.15)
