"""What the commands show and compute if a member takes no part in a study, or stays away from it."""

import json
import re
from datetime import UTC, datetime

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf

from fedbucket.deployment.self_hosted import retention
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.heartbeats import DAY
from fedbucket.protocol.consortium.records import proposal_key
from fedbucket.protocol.errors import Refused
from fedbucket.protocol.stores import exists
from fedbucket.protocol.stores.file import FileStore
from tests.support.studies.parties import Parties
from tests.support.studies.virtual_time import VirtualClock

pytestmark = pytest.mark.lengthy
SIZES = {"alder": 900, "birch": 600, "cedar": 700, "elm": 500}
STARTERS = ("birch", "cedar", "elm")
UNMASKED = "--no-secure-aggregation"


def write_table(parties, site, rows):
    random = np.random.default_rng(rows)
    age = random.integers(30, 90, rows)
    table = pd.DataFrame({"age": age, "died": (random.logistic(size=rows) < 0.05 * (age - 60) + rows / 400 - 2) * 1})
    (parties.root / site).mkdir(exist_ok=True)
    table.to_csv(parties.root / site / "rows.csv", index=False)
    return table.assign(site=site)


@pytest.fixture
def parties(tmp_path):
    parties = Parties(tmp_path)
    tables = [write_table(parties, site, rows) for site, rows in (SIZES | {"parent": 800}).items()]
    parties.rows = pd.concat(tables).query("site in @STARTERS")
    parties.run("parent", "new first --from rows.csv --target died")
    parties.parent("invite first/federation.toml --name cardio")
    parties.admit(*SIZES)
    parties.poll(*SIZES)
    return parties


def propose(parties, name, new_options="", start_options=""):
    parties.run("parent", f"new {name} --from rows.csv --target died {new_options}")
    return parties.parent(f"start {name}/federation.toml --name {name} --purpose Test --yes {start_options}")


def finish(parties, name, sites):
    for _ in range(100):
        if exists(parties.store, str(keys.Finished(f"cardio.{name}"))):
            parties.parent(f"verify --study {name}")
            return json.loads(parties.parent(f"status --study {name} --json"))
        parties.poll(*sites)
    raise AssertionError(f"{name} is stuck")


def run_without_alder(parties, name, new_options, start_options=""):
    propose(parties, name, f"{UNMASKED} {new_options}", f"{UNMASKED} --set round.quorum=3 {start_options}")
    parties.approve(name, *STARTERS)
    parties.run("alder", f"approve client.toml --study {name} --decline data --yes")
    parties.poll("alder")
    return finish(parties, name, STARTERS)


def read_report(parties, name):
    parties.parent(f"report --study {name} --out report.html")
    return " ".join(re.sub(r"<[^>]+>", " ", (parties.root / "parent/report.html").read_text()).split())


def test_a_regression_gets_another_reference_site(parties):
    summary = run_without_alder(parties, "odds", "--model glm --no-privacy")
    reference = smf.logit("died ~ age + C(site, Treatment('cedar'))", parties.rows).fit(disp=0)
    regression = summary["regression"]
    terms = [(term["term"], term["estimate"], term["standard_error"]) for term in regression["coefficients"]]
    names = {"(intercept)": "Intercept", "age": "age"}
    names |= {f"site: {site}": f"C(site, Treatment('cedar'))[T.{site}]" for site in ("birch", "elm")}
    assert terms == [
        (term, pytest.approx(reference.params[name]), pytest.approx(reference.bse[name], rel=1e-5))
        for term, name in names.items()
    ]
    assert (regression["rows"], regression["cases"]) == (len(parties.rows), parties.rows.died.sum())
    report = read_report(parties, "odds")
    assert "The study ran without alder. It started with the other 3 sites" in report
    assert "compared with cedar" in report
    assert "birch, cedar and elm ·" in report
    assert "missing from" not in report
    predicted = parties.run("alder", "predict client.toml rows.csv --study odds --out risks.csv")
    assert "fitted without rows of alder" in predicted


def test_per_site_statistics_count_only_the_starters(parties):
    summary = run_without_alder(parties, "table", "", "--statistics --per-site")
    statistics = summary["statistics"]
    assert (statistics["clients"], statistics["not_counted"]) == (list(STARTERS), [])
    assert "alder" not in json.dumps(statistics)
    assert summary["row_flow"]["counts"]["used"]["value"] == pytest.approx(len(parties.rows), abs=60)


def test_a_prediction_model_gives_an_outsider_no_effect(parties):
    summary = run_without_alder(parties, "risk", "--rounds 4")
    assert [effect["site"] for effect in summary["site_effects"]] == list(STARTERS)
    assert summary["row_flow"]["missing_sites"] == {}
    assert summary["evaluation"].get("missing") is None


def test_a_validation_counts_only_the_starters(parties):
    run_without_alder(parties, "risk", "--rounds 2")
    parties.parent("start --validate risk --name check --purpose Test --yes --per-site --set round.quorum=3")
    parties.approve("check", *STARTERS)
    parties.run("alder", "approve client.toml --study check --decline data --yes")
    parties.poll("alder")
    summary = finish(parties, "check", STARTERS)
    assert summary["outsiders"] == ["alder"]
    assert "alder" not in json.dumps([summary["tables"], summary["notices"], summary["row_flow"]])


def test_changed_rows_are_noticed_without_a_member(parties):
    propose(parties, "odds", f"{UNMASKED} --model glm --no-privacy", f"{UNMASKED} --set round.quorum=3")
    parties.approve("odds", *STARTERS)
    parties.run("alder", "approve client.toml --study odds --decline data --yes")
    parties.poll("alder")
    for _ in range(5):
        parties.poll(*STARTERS)
    write_table(parties, "elm", 400)
    assert finish(parties, "odds", STARTERS)["row_flow"]["rows_changed"]


def test_a_stall_names_the_awaited_members(parties, monkeypatch):
    clock = VirtualClock(monkeypatch)
    assert "holds up to 2 rounds for their deadline of 2" in propose(parties, "risk")
    parties.approve("risk", *SIZES)
    parties.poll(*SIZES)
    parties.poll("alder", "birch")
    clock.shift += 3 * DAY
    parties.poll("alder", "birch")
    assert "waiting for cedar and elm for 3 days" in parties.parent("studies")
    status = parties.parent("status --study risk")
    assert status.index("cedar and elm") < status.index("alder")


def test_a_silent_member_is_awaited_until_a_date_and_then_left_out(parties, monkeypatch):
    clock = VirtualClock(monkeypatch)
    assert "--set round.deadline=15m" in propose(parties, "risk", UNMASKED, f"{UNMASKED} --set round.quorum=3")
    parties.approve("risk", "birch", "cedar")
    parties.poll("birch", "cedar")
    assert "Enough have approved" not in parties.parent("status --study risk")

    parties.approve("risk", "elm")
    parties.poll("elm")
    proposed_at = parties.store.stat(proposal_key("cardio.risk")).created
    last_day = datetime.fromtimestamp(proposed_at + 14 * DAY, UTC).date()
    waiting = parties.parent("status --study risk")
    assert f"starts without alder on {last_day}" in waiting
    assert "decline" in waiting

    clock.shift += 14 * DAY + 60
    parties.poll(*SIZES)
    own_status = parties.run("alder", "status client.toml --study risk")
    own_studies = parties.run("alder", "studies client.toml")
    for output in (parties.parent("status --study risk"), parties.parent("studies"), own_status, own_studies):
        assert "started without alder" in output
        assert "undecided" not in output
    assert "started without you" in own_status
    assert "without you" not in parties.run("birch", "status client.toml --study risk")
    own_part = json.loads(parties.run("alder", "status client.toml --study risk --json"))["own"]
    assert own_part["decision"] == "undecided"


def test_a_short_deadline_is_not_advised_twice(parties):
    assert "round.deadline" not in propose(parties, "risk", start_options="--set round.deadline=15m")


def test_an_offline_member_that_a_round_can_spare_does_not_delay_the_start(parties, monkeypatch):
    clock = VirtualClock(monkeypatch)
    propose(parties, "risk")
    parties.approve("risk", "alder")
    parties.poll("alder")
    clock.shift += 2 * DAY
    parties.approve("risk", *STARTERS)
    parties.poll(*STARTERS)
    assert exists(parties.store, str(keys.Opening("cardio.risk")))


def test_the_fingerprint_needs_no_study_and_no_new_comparison_after_a_removal(parties):
    assert parties.members.fingerprint in parties.run("elm", "approve client.toml --show")
    propose(parties, "risk")
    parties.approve("risk", "elm")
    parties.parent("admit --remove alder --yes")
    propose(parties, "next")
    assert "has only lost members (left: alder)" in parties.run("elm", "approve client.toml --study next --yes")
    assert "Pass theirs with --fingerprint" in parties.run("birch", "approve client.toml --study next --yes", status=1)


def test_prune_removes_unmasking_requests_if_it_may(parties, monkeypatch):
    propose(parties, "table", start_options="--statistics")
    parties.approve("table", *SIZES)
    before = finish(parties, "table", SIZES)
    remove = FileStore.remove

    def refuse_requests(store, key):
        if "/requests/" in key:
            raise Refused("no permission")
        remove(store, key)

    with monkeypatch.context() as patch:
        patch.setattr(FileStore, "remove", refuse_requests)
        output = parties.parent("prune --study table --before 99 --yes")
    assert "delete objects under cardio/public/table/requests/" in output
    assert not retention.list_removable_updates(parties.store, "cardio.table", before=99)
    assert retention.list_removable_requests(parties.store, "cardio.table", before=99)

    parties.parent("prune --study table --before 99 --yes")
    assert not list(parties.store.list("cardio/public/table/requests/"))
    assert finish(parties, "table", SIZES)["statistics"] == before["statistics"]
    assert "Baseline" in read_report(parties, "table")
