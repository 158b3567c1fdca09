"""`new --from` proposes secure aggregation. Unless the user chose it, a conflicting setting turns it off.

Secure aggregation hides each update behind random masks, so "masks" and "masking" below refer to that feature.
"""

import json
import re

import numpy as np
import pytest

from fedbucket.learners.built_in import BUILT_IN
from fedbucket.protocol.consortium.records import MemberEntry, Members
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.settings import read_federation, read_toml
from fedbucket.reports.runs.folder import read_folder
from fedbucket.studies.propose.preparation import FromSettings, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest, plan_first_study
from tests.support.studies.member_folders import run, text


@pytest.fixture
def new(tmp_path):
    """A function that runs `new` on `sites` tables and returns the settings file. `new.result` has the last output."""

    def new(sites, *options, name="study"):
        random = np.random.default_rng(0)
        files = [tmp_path / f"site-{site}.csv" for site in range(sites)]
        for file in files:
            rows = []
            for _ in range(80):
                age = random.uniform(20, 90)
                years = random.uniform(1, 9)
                died = random.integers(2)
                rows.append(f"{age:.1f},{years:.2f},{died}")
            file.write_text("\n".join(["age,years,died", *rows]))
        new.result = run("new", tmp_path / name, *options, "--from", *files)
        return tmp_path / name / "federation.toml"

    return new


def plan(file, members, **request):
    """Plan a consortium's first study from the draft in `file`. `members` is the number of members."""
    entries = (MemberEntry(id=f"m{n}", signing_key=f"ed25519:{n:064x}", examples=500) for n in range(members))
    member_list = Members(consortium="cardio", id="1" * 64, members=tuple(entries))
    return plan_first_study(read_toml(file), "draft", member_list, StudyRequest("next", "Why?", **request))


@pytest.mark.lengthy
@pytest.mark.parametrize(("sites", "fallback_epsilon"), [(3, 6.0), (11, 16.1), (26, 29.7)])
def test_new_shows_the_fallback_epsilon(new, sites, fallback_epsilon):
    """If masking fails, only a site's own share of the noise protects it. With more sites, that share is smaller."""
    settings = read_folder(new(sites)).settings  # `read_folder` checks that every client agrees
    assert settings.round.quorum == sites
    assert epsilon_if_masks_fail(settings) == pytest.approx(fallback_epsilon, abs=0.1)
    shown = re.search(r"ε = (?P<epsilon>\S+) if it fails", text(new.result))
    assert float(shown["epsilon"]) == pytest.approx(fallback_epsilon, abs=0.15)


@pytest.mark.lengthy
@pytest.mark.parametrize("privacy", [(), ("--no-privacy",)])
@pytest.mark.parametrize("model", ["--model glm", "--model logistic", "--model mlp", "--time years --event died"])
def test_every_model_gets_masks(new, model, privacy):
    assert read_folder(new(3, *model.split(), *privacy)).settings.secure_aggregation is not None


@pytest.mark.parametrize(("sites", "options"), [(2, ()), (3, ("--no-secure-aggregation",))])
def test_without_masks_no_key_is_written(new, sites, options):
    file = new(sites, *options)
    assert read_folder(file).settings.secure_aggregation is None
    assert not list(file.parent.rglob("*.key"))


def test_two_sites_cannot_ask_for_masks(new):
    assert not new(2, "--secure-aggregation").parent.exists()
    assert "--secure-aggregation: secure aggregation needs at least three sites" in text(new.result)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "change",
    [{"round.quorum": 1}, {"round.sample": 2}, {"round.max_update_norm": 9.0}, {"strategy": {"name": "median"}}],
)
def test_conflict_turns_off_only_proposed_masking(new, change):
    change = change | {"name": "study"}  # the drafts need the same name to have the same digest
    if "strategy" in change:
        change["round.quorum"] = 3
    proposed = new(3, "--model", "logistic")
    folder = read_folder(proposed, change)
    unmasked = new(3, "--model", "logistic", "--no-secure-aggregation", name="open")
    assert folder.settings.sha256 == read_federation(unmasked, change).sha256
    lost_tuning = ["biased-method"] if "strategy" in change else []
    assert [notice.code for notice in folder.notices] == [*lost_tuning, "masks-dropped"]
    with pytest.raises(SettingsError):
        read_federation(new(3, "--model", "logistic", "--secure-aggregation", name="chosen"), change)
    # Setting one of its fields also counts as choosing secure aggregation.
    with pytest.raises(SettingsError):
        read_federation(proposed, change | {"secure_aggregation.colluding": 1})


def test_compatible_change_keeps_masking(new):
    folder = read_folder(new(5), {"round.quorum": 4})
    assert folder.settings.secure_aggregation is not None
    assert folder.notices == ()


def test_a_damaged_key_is_an_error_and_drops_no_masks(new):
    file = new(3)
    file.write_text(file.read_text().replace("x25519:", "x25519:z", 1))
    with pytest.raises(SettingsError, match="key"):
        read_federation(file, {"rounds": 3})


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("model", ["additive", "glm"])
@pytest.mark.parametrize("sites", [3, 11])
def test_start_plans_the_same_study_as_from_a_draft_without_masks(new, sites, model):
    # Request site effects explicitly, because their default depends on the noise, which secure aggregation changes.
    options = ("--model", model, "--site-effects")
    proposed = new(sites, *options)
    unmasked = new(sites, *options, "--no-secure-aggregation", name="unmasked")
    for members in (2, 3, 5, 11, 26):
        # Secure aggregation needs at least three members, and a quorum of at least three.
        requests_and_notices = [
            ({}, ["masks-dropped"] if members == 2 else []),
            ({"changes": {"round.quorum": 2}}, ["masks-dropped"]),
            ({"masked": False}, []),  # the user turned it off, and needs no notice
        ]
        for request, expected in requests_and_notices:
            planned = plan(proposed, members, **request)
            assert planned.settings.sha256 == plan(unmasked, members, **request).settings.sha256
            assert [notice.code for notice in planned.notices] == expected


def test_start_refuses_too_few_members_for_chosen_masks(new):
    with pytest.raises(SettingsError, match="three members"):
        plan(new(3, "--secure-aggregation"), members=2)


def test_deploying_trial_keys_causes_a_warning(new):
    def codes():
        study = prepare_study(FromSettings(file), StudyRequest(task=BUILT_IN["table"]))
        return {notice.code for notice in study.notices}

    file = new(3)
    assert "held-keys" in codes()  # the coordinator's folder still holds the sites' private keys
    for key in file.parent.rglob("*.key"):
        key.unlink()
    assert "held-keys" not in codes()


@pytest.mark.lengthy
@pytest.mark.parametrize(("sites", "quorum"), [(3, 3), (11, 11), pytest.param(26, 26, marks=pytest.mark.slow), (3, 2)])
def test_run_reports_when_masking_was_turned_off(new, tmp_path, sites, quorum):
    options = ("--simulate", "--no-baselines", "--rounds", 1, "--set", f"round.quorum={quorum}")
    result = run("run", new(sites), "--out", tmp_path / "out", *options)
    assert result.exit_code == 0, result.output
    summary = json.loads((tmp_path / "out/summary.json").read_text())
    if quorum == sites:
        assert "secure_aggregation" in summary["settings"]
        assert "proposed secure aggregation is off" not in text(result)
    else:
        assert "secure_aggregation" not in summary["settings"]
        assert "proposed secure aggregation is off" in text(result)
