"""Rounds on a secret Poisson sample: their step, their noise, and their ε, which is compared with dp-accounting's.

By default, a study has three sites, two rounds, ε = 4 and secure aggregation. `epsilon_if_masks_fail` is the larger ε
that still holds if secure aggregation fails.
"""

import json
import math
import re

import numpy as np
import pytest

from fedbucket.client import consent
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.protocol.errors import ConsentRefused, LedgerError, SettingsError
from fedbucket.protocol.masking.numbers import max_update_sum_norm
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.settings import read_client, read_federation
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import EXAMPLES, create, poll, run_successfully
from tests.support.federations.private import oracle_epsilon
from tests.support.neural.linear import CALLS, PROTECTED, ZEROS, answer, compute_step, draw_rows, start
from tests.support.studies.member_folders import read_json

pytestmark = pytest.mark.lengthy
SAMPLED = ("--sampling-probability", 0.25)


@pytest.mark.parametrize("call", CALLS)
def test_step_sums_a_fresh_sample_over_its_expected_size(tmp_path, call):
    federation = start(tmp_path, *SAMPLED, initial={"weight": np.zeros((1, 300), np.float32)})
    rows = np.eye(300, dtype=np.float32), np.full((300, 1), 5, np.float32)  # each example moves its own weight
    steps = np.stack([compute_step(federation, call, rows) for _ in range(6)])
    is_sampled = steps != 0
    np.testing.assert_allclose(steps[is_sampled], 1 / (0.25 * 300), rtol=1e-2)
    assert is_sampled.mean() == pytest.approx(0.25, abs=0.04)
    ever_sampled = is_sampled.any(axis=0)
    never_sampled_probability = (1 - 0.25) ** len(steps)
    assert ever_sampled.mean() == pytest.approx(1 - never_sampled_probability, abs=0.09)
    sample_sizes = is_sampled.sum(axis=1)
    assert len(set(sample_sizes)) > 1


def test_warning_reports_the_sample_size(tmp_path, caplog):
    inputs, targets = draw_rows(300)
    inputs[100:] = np.nan  # causes the warning that examples count as 0
    compute_step(start(tmp_path, *SAMPLED), "train", (inputs, targets))
    sampled = re.findall(r"of (\d+) examples count as 0", caplog.text)[-1]
    assert int(sampled) == pytest.approx(0.25 * 300, abs=40)


def test_masked_total_has_the_calibrated_noise(tmp_path):
    def use_fedavg(text):
        """Remove the [strategy] section, so that the default applies."""
        return re.sub(r"\[strategy\].*\n(.+\n)+", "", text)

    federation = start(tmp_path, *SAMPLED, initial={"weight": np.zeros((1, 10_000), np.float32)}, edit=use_fedavg)
    rows = np.zeros((10, 10_000), np.float32), np.zeros((10, 1), np.float32)
    federation.answer_round(lambda client, round_: answer(round_, "submit_gradients", rows))
    excess_noise = math.sqrt(3 / 2)  # any two of the three sites add all of the noise
    total_examples = sum(EXAMPLES.values())
    expected = federation.settings.privacy.noise_multiplier * excess_noise / (0.25 * total_examples)
    assert federation.model(1)["weight"].std() == pytest.approx(expected, rel=0.03)
    # The bound on the total must allow for a sample that happens to contain every example.
    assert max_update_sum_norm(federation.settings, list(EXAMPLES.values()), elements=1) > total_examples / 0.25


def test_ledger_records_both_epsilons(tmp_path):
    federation = start(tmp_path, *SAMPLED)
    for _ in range(2):
        federation.answer_round(lambda client, round_: answer(round_, "submit_gradients", draw_rows(100)))
    multiplier = federation.settings.privacy.noise_multiplier
    ledger = read_json("privacy", "ledger", federation.file())
    # The event is (sampling probability, noise multiplier, steps).
    assert ledger["epsilon_spent"] == pytest.approx(oracle_epsilon([], [(0.25, multiplier, 2)]), rel=1e-3)
    assert 3.98 < ledger["epsilon_spent"] <= 4
    # Any two sites together add all of the noise, so one site alone adds half of its variance.
    unmasked = oracle_epsilon([], [(0.25, multiplier / math.sqrt(2), 2)])
    assert ledger["epsilon_spent_if_masks_fail"] == pytest.approx(unmasked, rel=1e-3)

    # Earlier versions of fedbucket read this entry, so its format must not change.
    (event,) = json.loads((tmp_path / "north/ledger/data/000001.json").read_text())["events"]
    assert event == {"kind": "sampled-steps", "sampling_probability": 0.25, "noise_multiplier": multiplier, "steps": 1}

    # A separate note records that the sites share the noise. Without that note, the ledger must be refused.
    next(tmp_path.glob("north/ledger/data.notes/*.shared-noise.json")).unlink()
    with pytest.raises(LedgerError, match="shared-noise"):
        Ledger(federation.connect().state, "data").chain()


def test_retry_uploads_the_first_release(tmp_path):
    federation = start(tmp_path, *SAMPLED)
    round_ = poll(federation.connect())
    answer(round_, "train", draw_rows(300))
    first = federation.upload()
    (tmp_path / "bucket" / federation.uploads()[0]).unlink()
    assert answer(round_, "train", draw_rows(300)) is False
    assert federation.upload() == first
    assert federation.count_charges() == 1


def test_upload_does_not_show_the_size_of_the_sample(tmp_path):
    statements = []
    for count in (1, 300):
        (tmp_path / str(count)).mkdir()
        federation = start(tmp_path / str(count), *SAMPLED)
        answer(poll(federation.connect()), "submit_gradients", draw_rows(count))
        upload = federation.upload()
        statements.append((len(upload), layout.layout_of(upload).metadata["privacy"]))
    assert statements[0] == statements[1]


@pytest.mark.parametrize(
    "claim", [{"noise_multiplier": 0.5}, {"epsilon_if_masks_fail": 6.0}, {"sampling_probability": 0.3}]
)
def test_client_refuses_an_understated_epsilon(tmp_path, claim):
    federation = start(tmp_path, *SAMPLED)
    privacy = federation.settings.privacy.model_copy(update=claim)
    forged = federation.settings.model_copy(update={"privacy": privacy})
    federation.file().write_text(federation.file().read_text().replace(federation.settings.sha256, forged.sha256))
    with pytest.raises(ConsentRefused, match="gives ε = "):
        consent.check(read_client(federation.file()), "loop", forged)


def test_no_closed_form_is_offered(tmp_path):
    privacy = start(tmp_path, *SAMPLED).settings.privacy
    assert [privacy.epsilon_at(1e-7), privacy.epsilon_after(0.5), privacy.epsilon_together(2)] == [None] * 3


def propose(folder, sites, examples, *options):
    np.savez(folder / "initial.npz", **ZEROS)
    clients = [f"--client=site-{number}={examples}" for number in range(sites)]
    run_successfully("new", folder / "loop", "--weights", folder / "initial.npz", *PROTECTED, *clients, *options)
    return read_federation(folder / "loop/federation.toml")


@pytest.mark.parametrize(
    ("sites", "probability", "expected"), [(3, 0.1, 7.3), (10, 1, 15), (10, 0.2, 22), (20, 0.1, 92)]
)
def test_epsilon_if_masks_fail(tmp_path, sites, probability, expected):
    """With more sites, each adds a smaller part of the noise, so its unmasked update reveals more."""
    settings = propose(tmp_path, sites, 5000, "--sampling-probability", probability)
    assert epsilon_if_masks_fail(settings) == pytest.approx(expected, rel=0.03)


@pytest.mark.parametrize(
    ("sites", "examples", "probability"), [(3, 3000, 1), (2, 5000, 0.1), (3, 4000, 0.1), (20, 500, 0.3)]
)
def test_default_sampling_probability(tmp_path, sites, examples, probability):
    """`new` proposes sampling only from 10,000 examples in total.

    It prefers 0.1, but takes a larger probability if sampling would raise `epsilon_if_masks_fail` by more than half.
    That happens with 20 sites.
    """
    assert propose(tmp_path, sites, examples).privacy.round_sampling_rate == probability


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("old", "new"), [("rounds = 2", "rounds = 4"), ("epsilon = 4.0", "epsilon = 8.0")])
def test_edited_file_must_be_calibrated_again(tmp_path, old, new):
    create(tmp_path, *PROTECTED, *SAMPLED)
    file = tmp_path / "loop/federation.toml"
    before = read_federation(file).privacy.noise_multiplier
    file.write_text(file.read_text().replace(old, new))
    with pytest.raises(SettingsError, match="computed again"):
        read_federation(file)
    file.write_text(re.sub(r"(?m)^(noise_multiplier|epsilon_if_masks_fail) = .*", "", file.read_text()))
    assert read_federation(file).privacy.noise_multiplier != before


def test_only_add_or_remove_is_sampled(tmp_path):
    create(tmp_path, *PROTECTED, *SAMPLED)
    with pytest.raises(SettingsError, match="add-or-remove"):
        read_federation(tmp_path / "loop/federation.toml", {"privacy.adjacency": "replace-one"})


@pytest.mark.slow
def test_rounds_can_be_overridden(tmp_path):
    run_successfully("new", tmp_path / "task", "--epsilon", 4, *SAMPLED)
    file = tmp_path / "task/federation.toml"
    summary = read_json("run", file, "--rounds", 20, "--simulate", "--no-baselines", "--out", tmp_path / "run")
    assert summary["metrics"]["federated"]["accuracy"] > 0.75
    assert "secret Poisson sample" in (tmp_path / "run/report.html").read_text()
