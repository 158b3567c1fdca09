"""A deployed member checks its table before it reports that it is ready, and keeps a copy only during a study.

`instance(folder)` is a new instance of the member's function, which keeps its copies in that folder. `sweep` runs its
timer's handler, and takes an arbitrary event id.
"""

from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from fedbucket.protocol.public import read_settings
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.ui.cli import main
from tests.support.studies import deployed_member
from tests.support.studies.deployed_member import has_decided, instance

pytestmark = pytest.mark.lengthy


network = deployed_member.network  # a fixture


@pytest.mark.parametrize("rows", [b"", b'1,"unclosed\n,,,,,\n'])
def test_readiness_check_needs_only_the_table_header(network, rows):
    data = open_store("gs://data")
    data.remove("births.csv")
    with pytest.raises(ExceptionGroup) as missing:
        instance().sweep("timer")
    assert missing.group_contains(Exception, match="not ready.*no object births.csv")
    data.create("births.csv", b"mother_id,smokes,breathes\n")
    with pytest.raises(ExceptionGroup) as renamed:
        instance().sweep("timer")
    assert renamed.group_contains(Exception, match="not ready.*agreed columns")
    assert not has_decided(network)
    data.remove("births.csv")
    data.create("births.csv", b"mother_id,smoker,ventilated\n" + rows)
    instance().sweep("timer")
    assert has_decided(network)


def test_each_instance_keeps_its_copy_until_the_study_ends(network):
    """Two instances of the member's functions work in the folders events/ and timer/."""
    instance("events").sweep("timer")
    network.sweep_parent()
    instance("timer").sweep("timer")
    assert len(list(Path().glob("*/*/*/births.csv"))) == 2  # one copy per instance
    network.sweep_parent()  # ends the study
    instance("timer").sweep("timer")
    assert not list(Path("timer").iterdir())
    instance("events").handle(ObjectCreated(bucket="inbox", key="other", id="event"))  # any event cleans up
    assert not list(Path("events").iterdir())


def test_one_execution_of_a_job_answers_every_round(network, monkeypatch):
    network.start("model", options="--set rounds=4")
    instance().sweep("timer")
    network.approve("model")
    monkeypatch.setattr("fedbucket.ui.cli.client.client_job.logs.log_as_json", lambda: None)
    monkeypatch.setattr("fedbucket.ui.cli.client.client_job.watch_for_shutdown", lambda: lambda: False)
    # The job's clock advances by a second per reading, and the parent works whenever the job sleeps.
    clock = SimpleNamespace(monotonic=count().__next__, sleep=lambda _: network.sweep_parent())
    monkeypatch.setattr("fedbucket.ui.cli.client.client_job.time", clock)
    environment = {"FEDBUCKET_CLIENT": Path("client.toml").read_text(), "CLOUD_RUN_JOB": "job"}
    assert CliRunner().invoke(main, ["client", "job"], env=environment, catch_exceptions=False).exit_code == 0
    assert len(network.uploads("model")) == read_settings(network.bucket, "one.model").total_rounds


def test_start_estimates_the_duration(network):
    printed = network.start("model", "--set rounds=6")
    assert "about three minutes plus computing time" in printed
