"""A private study whose members label only the ends of a scale never gives the mean of the scale's middle."""

import json

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from tests.support.studies.cardio import approve, finish
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy

SITES = ("north", "south")
CODEBOOK = "name,type,min,max,values\nsmoker,category,,,0 = No; 1 = Yes\npain,integer,0,10,{}\n"
START = "start first/federation.toml --name base --statistics --purpose Test --yes"


def form_consortium(root, join_options=""):
    """Return the parties, and the true mean. The coordinator's codebook lacks the labels that the members have."""
    parties = Parties(root)
    random = np.random.default_rng(0)
    rows = pd.DataFrame({"smoker": random.integers(2, size=6000), "pain": random.normal(1.6, 3.2, 6000).clip(0, 10)})
    rows = rows.round().astype(float)
    labels = {"smoker": {0: "No", 1: "Yes"}, "pain": {0: "No pain", 10: "Worst pain"}}
    (root / "parent/codebook.csv").write_text(CODEBOOK.format(""))
    parties.run("parent", "new first --dictionary codebook.csv --target smoker")
    parties.parent("invite first/federation.toml --name cardio --yes")
    for site in SITES:
        (root / site).mkdir(exist_ok=True)
        (root / site / "codebook.csv").write_text(CODEBOOK.format("0 = No pain; 10 = Worst pain"))
        pyreadstat.write_sav(rows[SITES.index(site) :: 2], root / site / "rows.sav", variable_value_labels=labels)
        parties.run(site, f"join {parties.invitation} --budget 10 --id {site} --data rows.sav {join_options} --yes")
    parties.parent("admit " + " ".join(str(parties.card(site)) for site in SITES))
    return parties, rows.pain.mean()


def read_pain(parties):
    for site in SITES:
        approve(parties, site, "base")
    finish(parties, SITES, "base")
    output = parties.parent("statistics --study base --json")
    result, _ = json.JSONDecoder().raw_decode(output[output.index("{") :])
    lines = {line["statistic"]: line for line in result["baseline"]["lines"] if line["column"] == "pain"}
    return lines, result["columns"]["pain"]


def test_start_stops_at_published_labels_and_its_remedy_gives_the_mean(tmp_path):
    parties, true_mean = form_consortium(tmp_path, "--dictionary codebook.csv")
    refusal = parties.run("parent", f"{START} --parent {parties.url}", 1)
    setting = refusal.split("`")[1].replace(" = ", "=", 1)
    assert "No pain" in setting
    parties.parent(f"{START} --set 'table.columns.pain.{setting}'")
    lines, _ = read_pain(parties)
    assert lines["mean"]["cells"][0]["value"] == pytest.approx(true_mean, abs=0.4)


def test_the_summary_is_withheld_without_dictionaries(tmp_path):
    parties, _ = form_consortium(tmp_path)
    parties.parent(START)
    lines, histogram = read_pain(parties)
    assert lines["mean"]["cells"] == [{}]
    assert "level_labels" in lines["median"]["withheld"][0]
    assert histogram["quantiles"] == {}


def test_a_member_with_other_wording_approves_only_once_its_ends_are_read(tmp_path):
    parties, true_mean = form_consortium(tmp_path, "--dictionary codebook.csv")
    parties.parent(f"""{START} --set 'table.columns.pain.level_labels={{"0" = "Kein Schmerz", "10" = "Maximal"}}'""")
    assert "would read values of 'pain' as missing" in approve(parties, "north", "base", status=1)
    for site in SITES:
        with (tmp_path / site / "client.toml").open("a") as client:
            client.write("\n[file]\nfixed_codes = true\n")
    lines, _ = read_pain(parties)
    assert lines["mean"]["cells"][0]["value"] == pytest.approx(true_mean, abs=0.4)
