"""The commands and figures of docs/how-to/monthly-data.md."""

import re

import pytest

from tests.support.checkout import ROOT
from tests.support.studies.named_tables import COUNT, Network, write_table
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy

GUIDE = (ROOT / "docs/how-to/monthly-data.md").read_text(encoding="utf-8")
JOIN, ADMIT, REFRESH, OFFER, START_MONTH = re.findall(r"(?m)^fedbucket (.*)", GUIDE)
STUDIES_BY_EPSILON = dict(re.findall(r"(?m)^\| (\d) \| (\d+) \|", GUIDE))


def follow(network, command):
    """Run one of the guide's commands in the test's consortium."""
    command = command.replace("cardio", "one").replace("s3://shared", f"{network.url} --yes")
    network.run(re.sub(r"north.*json", "hill.card.json", command))


def test_refreshes_spend_one_budget_and_new_persons_get_another(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    network = Network()
    network.edit("epsilon = 20", "epsilon = 10")
    network.start("readmission", f"{COUNT} --set privacy.epsilon=4")
    network.approve("readmission")
    network.count("readmission")
    for month in range(1, int(STUDIES_BY_EPSILON["4"])):
        rows = 600 + 200 * month
        write_table("first.csv", rows)
        for command in (JOIN, ADMIT, REFRESH.replace("february", f"month-{month}")):
            follow(network, command)
        network.approve(f"month-{month}")
        assert network.count(f"month-{month}") == pytest.approx(rows, abs=30)
    follow(network, REFRESH)
    assert "budget" in network.approve("february", status=1)

    write_table("march.csv", 300)
    follow(network, f"{OFFER} --yes")
    follow(network, START_MONTH)
    network.approve("march")
    assert network.count("march") == pytest.approx(300, abs=30)
    assert "one.march" not in network.charged()


def test_numbers_of_studies_are_those_that_join_prints(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    printed = re.findall(r"(\d+) [a-z ]+ \(ε = (\d)\)", parties.join("north"))
    assert len(printed) == 3
    assert {epsilon: studies for studies, epsilon in printed} == STUDIES_BY_EPSILON
