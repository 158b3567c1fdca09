"""Every new study is private, unless its author opts out. Where no default suits, `new` demands a choice."""

from pathlib import Path

import numpy as np
import pytest

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.settings.reading import read_changed_federation
from fedbucket.studies.create import new_federation
from tests.support.federations.connected import run_successfully
from tests.support.studies.member_folders import run

SIZES = "--client a=90 --client b=90 --client c=90"
FILE = Path("study/federation.toml")
WITHOUT_DEFAULT = ["--weights w.npz", "--template sklearn", "--protect client", "--deployed . --protect client"]


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savez("w.npz", weight=np.zeros(3))
    for site in "abc":
        Path(f"{site}.json").write_text('{"inbox": null}')


def create(options):
    run_successfully("new", "study", *options.split())
    return read_federation(FILE)


@pytest.mark.parametrize(
    "options", ["", f"--template image {SIZES}", "--template text", f"--weights w.npz --protect example {SIZES}"]
)
def test_default_protects_examples_and_masks(options):
    settings = create(options)
    assert (settings.guarantee.epsilon, settings.guarantee.unit) == (4, "example")
    assert settings.secure_aggregation is not None


@pytest.mark.lengthy
def test_private_image_template_runs_without_a_warning_of_pytorch():
    """A warning is an error in tests, and would fail the run."""
    create("--template image --client a=40 --client b=40 --rounds 1")
    run_successfully("run", FILE, "--simulate", "--no-baselines")


def test_internal_default_is_private():
    new_federation(Path("study"))
    assert read_federation(FILE).guarantee.epsilon == 4


@pytest.mark.parametrize("source", ["", "--template sklearn", "--weights w.npz"])
@pytest.mark.parametrize(("sites", "is_masked"), [(2, False), (3, True)])
def test_no_privacy_keeps_the_masks_from_three_sites(source, sites, is_masked):
    settings = create(f"{source} --no-privacy --sites {sites}")
    assert settings.guarantee is None
    assert (settings.secure_aggregation is not None) == is_masked
    assert settings.round.quorum == sites


@pytest.mark.parametrize("options", WITHOUT_DEFAULT)
def test_choice_is_demanded_before_anything_is_written(options):
    result = run("new", "study", *options.split())
    assert result.exit_code == 2
    assert "choose --epsilon or --no-privacy" in result.output
    assert not Path("study").exists()


@pytest.mark.parametrize("options", WITHOUT_DEFAULT)
def test_advised_epsilon_protects_sites(options):
    advice = next(line for line in run("new", "study", *options.split()).output.splitlines() if "--epsilon E" in line)
    flags, _, _ = advice.partition(":")
    assert create(f"{options} {flags.replace('E', '8')}").guarantee.unit == "client"


@pytest.mark.parametrize("options", ["", "--no-privacy", "--weights w.npz --no-privacy"])
def test_default_masks_give_way_to_the_median(options):
    create(options)
    changes = {"strategy.name": "median"}
    settings, notices = read_changed_federation(FILE, changes)
    assert settings.secure_aggregation is None
    assert "masks-dropped" in [notice.code for notice in notices]


def test_chosen_masks_are_binding():
    create("--no-privacy --secure-aggregation")
    with pytest.raises(SettingsError, match="needs individual updates"):
        read_federation(FILE, {"strategy.name": "median"})


def test_private_deployment_needs_every_size():
    result = run("new", "study", "--deployed", ".", "--client", "a=500")
    assert result.exit_code == 1
    assert "Add --client b=EXAMPLES --client c=EXAMPLES" in result.output
    assert not Path("study").exists()


def test_private_deployment_declares_the_given_sizes():
    settings = create(f"--deployed . {SIZES}")
    assert settings.guarantee.epsilon == 4
    assert [entry.examples for entry in settings.client] == [90, 90, 90]


def test_lowered_quorum_without_noise_gets_a_warning():
    assert "exact update" in run_successfully("new", "study", "--no-privacy", "--sites", 5, "--quorum", 4)


def test_hint_for_missing_privacy_offers_the_default_first():
    Path("draft.toml").write_text('name = "s"\nrounds = 1\n')
    with pytest.raises(SettingsError) as caught:
        read_federation(Path("draft.toml"))
    message = str(caught.value)
    assert message.index("epsilon = 4.0") < message.index('mechanism = "none"')
