"""A consortium's baseline table gives no figures for a number that one member has in another unit."""

import json

import numpy as np
import pandas as pd
import pytest

from tests.support.studies.cardio import approve, finish
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy

FACTORS = {"north": 1, "south": 1, "west": 10}
CODEBOOK = "name,type,values\nsmoker,category,0 = No; 1 = Yes\nhaemoglobin,number,\nweight,number,\n"


def test_only_the_column_with_another_unit_is_withheld(tmp_path):
    parties = Parties(tmp_path)
    random = np.random.default_rng(0)
    (tmp_path / "parent/codebook.csv").write_text(CODEBOOK)
    parties.run("parent", "new first --dictionary codebook.csv --target smoker --no-privacy")
    parties.parent("invite first/federation.toml --name cardio --yes")
    for site, factor in FACTORS.items():
        (tmp_path / site).mkdir(exist_ok=True)
        columns = {"haemoglobin": factor * random.normal(13, 2, 200), "weight": random.normal(75, 12, 200)}
        rows = pd.DataFrame({"smoker": random.integers(2, size=200), **columns})
        rows.round(1).to_csv(tmp_path / site / "rows.csv", index=False)
        parties.run(site, f"join {parties.invitation} --budget 10 --id {site} --data rows.csv --no-require-dp --yes")
    parties.parent("admit " + " ".join(str(parties.card(site)) for site in FACTORS))
    parties.parent("start first/federation.toml --name base --statistics --purpose Test --yes")
    for site in FACTORS:
        approve(parties, site, "base")
    finish(parties, tuple(FACTORS), "base")

    output = parties.parent("statistics --study base --json")
    result, _ = json.JSONDecoder().raw_decode(output[output.index("{") :])
    lines = {(line["column"], line["statistic"]): line for line in result["baseline"]["lines"]}
    for statistic in ("mean", "standard deviation", "median"):
        assert lines["haemoglobin", statistic]["cells"] == [{}]
    assert "another unit" in lines["haemoglobin", "mean"]["withheld"][0]
    assert lines["weight", "mean"]["cells"][0]["value"] == pytest.approx(75, abs=2)
