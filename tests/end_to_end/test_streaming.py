"""`new`, `check`, `predict`, `personalize` and `approve` on tables that are streamed instead of loaded into memory.

`use_tiny_limits` lowers the size limits, so that the small tables of these tests are streamed. An exact Cox model still
needs all rows in memory. That gives a warning, or an error if the table has more than `parsing.MAX_VALUES` cells.
"""

import gc
import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner

from fedbucket.protocol.settings import read_client, read_federation
from fedbucket.studies.approve import local_checks
from fedbucket.tables.rows import parsing
from fedbucket.ui.cli.client import client_personalize
from fedbucket.ui.cli.output import predict
from fedbucket.ui.cli.study import check, new, run
from tests.support.data.blocks import visits, write_parts
from tests.support.data.streaming import use_tiny_limits
from tests.support.studies.parties import DRAFT, Parties, write_table

PERSON = "--person patient_id"
COX = "--time months --event y=1 --no-privacy"


def invoke(module, arguments, status=0):
    result = CliRunner().invoke(module.command, arguments.split(), catch_exceptions=False)
    assert result.exit_code == status, result.output
    return " ".join(result.output.split())


@pytest.fixture(autouse=True)
def frame(tmp_path, monkeypatch):
    """Write an awkward table: sorted by outcome, with missing values, and with a cell that needs CSV quoting."""
    monkeypatch.chdir(tmp_path)
    rows = visits().drop(columns="rare").rename(columns={"id": "patient_id"}).sort_values("y")
    rows.loc[(rows.y == "1") & (rows.index % 3 == 0), ["age", "risk"]] = np.nan
    rows["clinic"] = np.where(rows.index % 2, "north", "south")
    rows.loc[rows.index % 50 == 0, "clinic"] = ""
    rows["diet"] = np.where(rows.index % 3, "plain", 'low "salt", soft')
    rows.to_csv("all.csv", index=False)
    write_parts(Path("parts"), rows)
    return rows


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "options",
    [
        "all.csv --target y",
        "parts --target y --site-column clinic",
        "all.csv --target y --site-column clinic --model glm --no-privacy",
        "all.csv --time months --event y=1",
        "all.csv --validate-column risk --event y=1",
    ],
)
def test_new_proposes_and_warns_as_it_does_in_memory(options, monkeypatch, tmp_path):
    printed = invoke(new, f"study {PERSON} --from {options}")
    expected = read_federation(Path("study/federation.toml"))
    shutil.rmtree("study")
    use_tiny_limits(monkeypatch, tmp_path)
    streamed = invoke(new, f"study {PERSON} --from {options}")
    assert read_federation(Path("study/federation.toml")) == expected
    assert [sentence for sentence in printed.split(". ") if sentence not in streamed] == []
    if expected.table.is_regression:  # a GLM or a survival model
        assert "rest on a sample" in streamed
    else:
        assert "rest on a sample" not in streamed


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("source", ["all.csv", "parts"])
def test_split_keeps_all_rows_and_each_person_together(source, frame, monkeypatch, tmp_path):
    scratch = use_tiny_limits(monkeypatch, tmp_path)
    invoke(new, f"study {PERSON} --from {source} --target y --sites 2")
    files = sorted(Path("study/data").glob("site-*"))
    sites = []
    for file in files:
        read = pd.read_parquet if file.is_dir() else pd.read_csv
        sites.append(read(file))
    split_rows = pd.concat(sites)[["months", "diet"]].values.tolist()
    original_rows = frame[["months", "diet"]].values.tolist()
    assert sorted(split_rows) == sorted(original_rows)
    persons_by_site = []
    for site in sites:
        identifiers = site.patient_id.dropna().str.lower()
        persons_by_site.append(set(identifiers) - {""})
    assert set.intersection(*persons_by_site) == set()
    assert not any(file.stat().st_mode & 0o077 for file in files)  # only the owner has access
    assert read_client(Path("study/clients/site-1.toml")).person == "patient_id"
    gc.collect()  # scratch files are deleted with the objects that own them
    assert not list(scratch.iterdir())


def test_sampling_does_not_miss_one_negative_time(monkeypatch, tmp_path):
    use_tiny_limits(monkeypatch, tmp_path)
    rows = np.arange(20_000)
    months = rows / 8
    months[17_001] = -1
    pd.DataFrame({"months": months, "x": rows % 7, "y": rows % 2}).to_csv("times.csv")
    assert "(1 rows)" in invoke(new, f"study {PERSON} --from times.csv {COX}", status=1)


@pytest.mark.lengthy
def test_exact_cox_checks_the_memory_limit(monkeypatch, tmp_path):
    use_tiny_limits(monkeypatch, tmp_path)
    assert "whole table in memory" in invoke(new, f"study {PERSON} --from all.csv {COX}")
    assert "whole table in memory" in invoke(check, "study/clients/all.toml")
    monkeypatch.setattr(parsing, "MAX_VALUES", 4000)
    assert "all rows in memory" in invoke(check, "study/clients/all.toml", status=1)
    assert "all rows in memory" in invoke(new, f"other {PERSON} --from all.csv {COX}", status=1)
    assert not Path("other").exists()


@pytest.mark.lengthy
def test_predict_streams_and_personalize_samples(frame, monkeypatch, tmp_path):
    invoke(new, f"study {PERSON} --from all.csv --target y --no-privacy")
    invoke(run, "study/federation.toml --simulate --no-baselines")
    invoke(predict, "runs/study all.csv --out whole.csv")
    use_tiny_limits(monkeypatch, tmp_path)
    invoke(predict, "runs/study all.csv --out streamed.csv")
    pd.testing.assert_frame_equal(pd.read_csv("streamed.csv"), pd.read_csv("whole.csv"))
    result = json.loads(invoke(client_personalize, "study/clients/all.toml --json"))
    assert result["refitted_rows"] < len(frame) * 0.6
    assert [notice["code"] for notice in result["notices"]] == ["sampled-baselines"]


@pytest.mark.lengthy
def test_review_reports_a_table_that_is_too_large(monkeypatch, tmp_path):
    use_tiny_limits(monkeypatch, tmp_path)
    parties = Parties(tmp_path / "parties")
    write_table(parties.root / "lyon/rows.csv", "lyon", rows=2000)
    rows = pd.read_csv(parties.root / "lyon/rows.csv")
    for client, size in {"lyon": 2000, "genoa": 150}.items():
        (parties.root / client).mkdir(exist_ok=True)
        with_ages = rows.assign(age=rows.index % 60)
        with_ages.head(size).to_csv(parties.root / client / "rows.csv", index=False)
    (parties.root / "parent/federation.toml").write_text(DRAFT.replace("days =", 'age = { kind = "numeric" }\ndays ='))
    parties.invite()
    parties.admit("genoa", "lyon")
    parties.parent("start federation.toml --purpose Audit")
    parties.run("parent", "new cox --from ../genoa/rows.csv --time days --event readmitted=yes --no-privacy")
    parties.parent("start cox/federation.toml --purpose Audit --allow-weaker")

    def review(study):
        printed = parties.run("lyon", f"approve client.toml {study} --json", status=1)  # fails without --yes
        document, _ = json.JSONDecoder().raw_decode(printed)  # ignores the text after the JSON
        return document["checks"]

    assert "whole table in memory" in str(review("cox")["concerns"])
    monkeypatch.setattr(parsing, "MAX_VALUES", 3000)
    assert review("cox")["data"] == "unfit"
    checks = review("readmission")
    assert checks["data"] == "fits"
    assert checks["concerns"] == []
    # A member that runs as a cloud function cannot stream, so it is advised to use a container job.
    monkeypatch.setattr(local_checks, "is_deployed", lambda *_: True)
    assert "--job" in str(review("readmission")["concerns"])
