"""Twenty unequal members finish studies with default settings, through the commands and in virtual time.

In each study, the largest member declines, one never answers, one dies, and one misses some rounds and returns.
"""

import json

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf

from fedbucket.protocol import keys
from fedbucket.protocol.public import newest_model, read_settings
from fedbucket.protocol.stores import exists
from tests.support.studies.parties import Parties
from tests.support.studies.virtual_time import VirtualClock

pytestmark = [pytest.mark.lengthy, pytest.mark.slow]
SITES = [f"site-{number:02}" for number in range(20)]
DECLINES, SILENT, DIES, RETURNS = SITES[0], SITES[7], SITES[15], SITES[10]
STARTERS = [site for site in SITES if site not in (DECLINES, SILENT)]
REGRESSION = "--target died --model glm"
NETWORK = "--target died --model mlp --rounds 20 --private-score"


def write_tables(root):
    random = np.random.default_rng(0)
    tables = []
    for site, rows in zip([*SITES, "parent"], [*np.geomspace(3000, 300, len(SITES)).astype(int), 2000], strict=True):
        age = random.integers(30, 90, rows)
        treated = random.integers(2, size=rows)
        died = random.logistic(size=rows) < 0.04 * (age - 70) - 0.5 * treated + random.normal(0, 0.3)
        table = pd.DataFrame({"age": age, "treated": treated, "died": died.astype(int)})
        (root / site).mkdir(exist_ok=True)
        table.to_csv(root / site / "rows.csv", index=False)
        tables.append(table.assign(site=site))
    return pd.concat(tables).query("site in @STARTERS")


def run_study(parties, clock, name, options):
    """Return the study's settings, once it has ended."""
    parties.run("parent", f"new {name} --from rows.csv {options}")
    proposal = parties.parent(f"start {name}/federation.toml --name {name} --purpose Test --yes --set table.learned=[]")
    assert "delays the start by 14 days" in proposal
    assert "pass --set study.wait=3d" in proposal
    settings = read_settings(parties.store, f"cardio.{name}")
    assert (settings.round.quorum, settings.needed_to_start) == (16, 18)
    assert "18 of the 20 members must approve" in parties.approve(name, *STARTERS)
    parties.run(DECLINES, f"approve client.toml --study {name} --decline data --yes")
    parties.poll(DECLINES, *STARTERS)
    assert f"Waiting for the decision of {SILENT}" in parties.parent(f"status --study {name}")
    clock.shift += settings.study.wait
    parties.poll(*STARTERS)

    for _ in range(4 * settings.total_rounds):
        round_ = newest_model(parties.store, settings.name) or 0
        if exists(parties.store, str(keys.Finished(settings.name))):
            return settings
        away = [DIES] * (round_ >= settings.total_rounds - 2) + [RETURNS] * (round_ == 1)
        parties.poll(*(site for site in STARTERS if site not in away))
        if away:
            clock.shift += settings.round.deadline
    raise AssertionError(f"{name} is stuck")


def read_summary(parties, name):
    parties.parent(f"verify --study {name}")
    summary = json.loads(parties.parent(f"status --study {name} --json"))
    assert summary["outsiders"] == [DECLINES, SILENT]
    assert summary["row_flow"]["missing_sites"].keys() == {DIES, RETURNS}
    assert f"The study ran without {DECLINES} and {SILENT}" in parties.parent(f"status --study {name}")
    return summary


def test_twenty_members_finish_a_regression_and_a_network(tmp_path, monkeypatch):
    clock = VirtualClock(monkeypatch)
    parties = Parties(tmp_path)
    rows = write_tables(tmp_path)
    parties.run("parent", f"new first --from rows.csv {REGRESSION}")
    parties.parent("invite first/federation.toml --name cardio")
    parties.admit(*SITES)
    parties.poll(*SITES)

    settings = run_study(parties, clock, "odds", REGRESSION)
    assert settings.table.regression.site_effects[0] == DECLINES
    terms = {term["term"]: term for term in read_summary(parties, "odds")["regression"]["coefficients"]}
    assert [term for term in terms if term.startswith("site")] == [f"site: {site}" for site in STARTERS[1:]]
    reference = smf.logit("died ~ age + treated + C(site)", rows).fit(disp=0).params
    for term, name in (("age", "age"), ("treated: 1", "treated"), (f"site: {SITES[2]}", f"C(site)[T.{SITES[2]}]")):
        assert terms[term]["low"] < reference[name] < terms[term]["high"]

    run_study(parties, clock, "network", NETWORK)
    score = read_summary(parties, "network")["private_score"]
    assert score["metrics"]["auc"]["value"] > 0.62
    assert "spent ε = 0.0000" in parties.run(DECLINES, "privacy ledger client.toml")
