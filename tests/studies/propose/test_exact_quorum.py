"""A masked study without noise needs all sites, unless the coordinator sets its quorum."""

import re

import numpy as np
import pytest

from fedbucket.protocol.public import read_settings
from tests.support.federations.connected import run_successfully
from tests.support.studies.consortium import NAME
from tests.support.studies.member_folders import MemberFolders

pytestmark = pytest.mark.lengthy

SITES = [f"site-{number}" for number in range(20)]


class Coordinator:
    """The coordinator of a consortium, whose draft lists sites of unequal size."""

    def __init__(self, folder, sites=SITES):
        self.folder = folder
        self.sites = sites
        self.draft = folder / "draft/federation.toml"
        (folder / "members").mkdir()
        self.bucket = MemberFolders(folder / "members", sites, examples=600).bucket

    def new(self, *options):
        np.savez(self.folder / "initial.npz", w=np.zeros(4, np.float32))
        clients = [f"--client={site}={50 * 2 ** (number % 7)}" for number, site in enumerate(self.sites)]
        run_successfully("new", self.draft.parent, "--weights", self.folder / "initial.npz", *clients, *options)

    def start(self, *options):
        return run_successfully("start", *options, "--parent", self.bucket.url, "--purpose", "A test")

    def quorum(self, study="draft"):
        settings = read_settings(self.bucket, f"{NAME}.{study}")
        assert settings.secure_aggregation is not None
        return settings.round.quorum


@pytest.fixture
def coordinator(tmp_path):
    return Coordinator(tmp_path)


@pytest.mark.parametrize("options", [(), ("--no-secure-aggregation",)], ids=["masked", "masked by start"])
def test_start_keeps_all_sites(coordinator, options):
    coordinator.new("--no-privacy", *options)
    coordinator.start(coordinator.draft)
    assert coordinator.quorum() == 20


def test_turning_off_the_noise_raises_the_quorum(coordinator):
    coordinator.new("--epsilon", 4)
    coordinator.start(coordinator.draft)
    exact = ("--set", "privacy.mechanism=none")
    coordinator.start(coordinator.draft, "--name", "drafted", *exact)
    coordinator.start("--from", "draft", "--name", "derived", "--allow-weaker", *exact)
    assert [coordinator.quorum(study) for study in ("draft", "drafted", "derived")] == [16, 20, 20]


@pytest.mark.parametrize("privacy", [("--no-privacy",), ("--epsilon", 4)], ids=["exact", "private"])
def test_quorum_of_new_is_kept(coordinator, privacy):
    coordinator.new(*privacy, "--quorum", 14)
    coordinator.start(coordinator.draft)
    assert coordinator.quorum() == 14


def test_edited_quorum_is_kept(coordinator):
    coordinator.new("--no-privacy")
    coordinator.draft.write_text(coordinator.draft.read_text().replace("\nquorum = 20", "\nquorum = 17"))
    coordinator.start(coordinator.draft)
    assert coordinator.quorum() == 17


def test_published_quorum_stays_and_is_not_inherited(coordinator):
    coordinator.new("--no-privacy")
    coordinator.start(coordinator.draft, "--set", "round.quorum=16")
    coordinator.start(coordinator.draft)
    coordinator.start("--from", "draft", "--name", "next")
    assert [coordinator.quorum(), coordinator.quorum("next")] == [16, 20]


def test_derived_study_can_be_started_again(coordinator):
    coordinator.new("--no-privacy")
    coordinator.start(coordinator.draft)
    derived = ("--from", "draft", "--name", "next", "--allow-weaker")
    coordinator.start(*derived, "--set", "round.quorum=16")
    coordinator.start(*derived)
    assert coordinator.quorum("next") == 16


def test_start_names_the_trade_before_it_publishes(coordinator):
    coordinator.new("--no-privacy")
    before, _, _ = coordinator.start(coordinator.draft).partition("Proposed")
    assert "one absent site stalls the study" in before
    (change,) = re.findall(r"--set (round.quorum=\d+)", before)
    output = coordinator.start(coordinator.draft, "--name", "tolerant", "--set", change)
    assert coordinator.quorum("tolerant") == 19
    assert "stalls" not in output
    assert "reveal that site's exact update" in output


def test_three_sites_are_not_offered_a_quorum_that_ends_the_masks(tmp_path):
    coordinator = Coordinator(tmp_path, SITES[:3])
    coordinator.new("--no-privacy")
    output = coordinator.start(coordinator.draft)
    assert "one absent site stalls the study" in output
    assert "--set round.quorum" not in output
