"""Self-tuning through the real handlers: its two phases, faults, the quality of the fit, and its warnings."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.special import expit

from fedbucket.aggregator.diagnostics.inspection import verify
from fedbucket.aggregator.strategies.tuning.clip_control import choose_first_clip_norm
from fedbucket.client import rounds as client_rounds
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.protocol import keys
from fedbucket.protocol.clipping import STATISTICS
from fedbucket.protocol.errors import PrivacyError
from fedbucket.protocol.privacy.noise import noise_sd
from fedbucket.protocol.settings.self_tuning import choose_first_rate
from fedbucket.protocol.weights import layout
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.render.page import render
from tests.support.federations.tuned import SIZES, TunedFederation, tuned_settings

FIXED = {"self_tuning": False}


def list_verdicts(federation):
    return {verdict.verdict for verdict in verify(federation.parent_bucket, "orchard", workers=2)}


def risk_gradients(weights, batch, seeds):
    return {"mean": expit(weights["mean"]) - batch[0]}


@pytest.mark.lengthy
@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("absent", [(), ("alder",)])
def test_first_round_finds_the_scale_and_takes_no_step(masked, absent):
    federation = TunedFederation(tuned_settings(masked=masked))
    federation.offline = set(absent)
    federation.run(duplicates=True)
    assert federation.mean(1) == 0
    assert federation.metadata(1)["clip_norm"] == "16.0"  # twice every example's norm
    assert federation.mean(2) == pytest.approx(2 * 0.12, rel=1e-3)  # Adam's first step is (1 − β₁)/√(1 − β₂) = 2
    # Nothing is clipped, and the target share is 0.1.
    assert float(federation.metadata(2)["clip_norm"]) == pytest.approx(16 * np.exp(-0.5 * 0.1), rel=0.03)
    assert list_verdicts(federation) == {"good"}


@pytest.mark.lengthy
def test_statistics_get_the_full_noise_within_the_usual_charge():
    tuned = TunedFederation(tuned_settings()).run()
    fixed = TunedFederation(tuned_settings(strategy=FIXED)).run()
    uploads = [tuned.parent_bucket.read(str(keys.Answer("orchard", "alder", round_))) for round_ in range(4)]
    empty_bins = [layout.load(upload)[STATISTICS][30:] for upload in uploads]
    assert np.std(empty_bins) == pytest.approx(noise_sd(fixed.settings, SIZES["alder"]), rel=0.2)
    _, tuned_charges, _ = Ledger(tuned.states["alder"], "data").read()
    _, fixed_charges, _ = Ledger(fixed.states["alder"], "data").read()
    assert [charge.events for charge in tuned_charges] == [charge.events for charge in fixed_charges]


def test_void_rounds_repeat_their_phase_and_clip_norm():
    federation = TunedFederation(tuned_settings(rounds=5))
    for client in ("alder", "birch"):
        federation.overrides[client, 0] = federation.overrides[client, 3] = lambda: None
    federation.run()
    assert "phase" not in federation.metadata(1)
    assert federation.metadata(2)["clip_norm"] == "16.0"
    assert federation.metadata(4) == federation.metadata(3) | {"round": "4"}
    assert 0 == federation.mean(2) < federation.mean(3) == federation.mean(4) < federation.mean(5)
    assert list_verdicts(federation) == {"good"}


def test_tolerance_skips_the_histogram_round():
    federation = TunedFederation(tuned_settings(stop={"tolerance": 0.5}), start=1.0).run()
    assert federation.metadata(2)["final"] == "tolerance"


def test_patience_skips_the_histogram_round():
    federation = TunedFederation(tuned_settings(stop={"patience": 1}, metrics={"share": "open"}))
    federation.tamper = lambda learned: replace(learned, metrics={"accuracy": 0.5})
    assert federation.run().metadata(3)["final"] == "patience"


def run_with_statistics(value, masked):
    federation = TunedFederation(tuned_settings(masked=masked))
    federation.tamper = lambda learned: replace(
        learned, difference=learned.difference | {STATISTICS: np.full(64, value)}
    )
    return federation.run()


def test_impossible_masked_statistics_void_the_round():
    federation = run_with_statistics(100.0, masked=True)
    assert federation.summary(0).void_because == "norm"
    assert list_verdicts(federation) == {"good"}


def test_false_statistics_move_the_clip_norm_by_a_bounded_step():
    federation = run_with_statistics(-1000.0, masked=False)
    assert float(federation.metadata(2)["clip_norm"]) == pytest.approx(np.exp(-0.5), rel=1e-5)
    assert "excess-noise" in federation.warnings()  # no bin stood out, so the clip norm started at 1


@pytest.mark.lengthy
def test_statistics_that_are_not_finite_are_rejected():
    key = str(keys.Answer("orchard", "alder", 0))
    honest = TunedFederation(tuned_settings()).run().parent_bucket.read(key)
    forged = layout.dump(layout.load(honest) | {STATISTICS: np.full(64, np.nan)}, layout.layout_of(honest).metadata)
    federation = TunedFederation(tuned_settings()).start()
    federation.offline = {"alder"}
    federation.parent_bucket.create(key, forged)
    assert federation.run().summary(0).rejected == {"alder": "non-finite"}


UNSAFE = [{"phase": "step", "clip_norm": text} for text in ("1e-200", "1e200", "0", "-1", "nan", "inf", "one")]


@pytest.mark.parametrize("metadata", [*UNSAFE, {"phase": "step"}, {"phase": "both"}, None])
def test_unsafe_clipping_is_refused_before_training(metadata):
    if metadata is None:
        federation = TunedFederation(tuned_settings(strategy=FIXED, privacy={"clip_norm": 1e-200})).start()
    else:
        federation = TunedFederation(tuned_settings()).start(**metadata)
    client = replace(federation.client("alder"), learn=lambda _: pytest.fail("examples were read"))
    with pytest.raises(PrivacyError, match=r"clip norm|phase"):
        client_rounds.train(client, "orchard", 0)
    assert not Ledger(federation.states["alder"], "data").charges(federation.settings.sha256)


@pytest.mark.parametrize(
    ("rate", "weights", "expected"), [(0.015, 10_000, 0.015), (0.015, 50, 0.03), (0.015, 2, 0.12), (0.5, 2, 0.5)]
)
def test_a_small_model_starts_at_a_higher_rate(rate, weights, expected):
    assert choose_first_rate(rate, weights) == pytest.approx(expected)


def test_gradients_of_zero_do_not_set_the_scale():
    shares = np.zeros(64)
    shares[0] = 0.9
    assert choose_first_clip_norm(shares, noise_sd=0.01) is None
    shares[24] = 0.1  # norms near 1
    assert choose_first_clip_norm(shares, noise_sd=0.01) == 2


@pytest.mark.lengthy
@pytest.mark.parametrize(("strategy", "first_step", "rate"), [({}, 2, 0.12), (FIXED, 1, 0.015)])
def test_weight_decay_shrinks_trained_weights_only(strategy, first_step, rate):
    settings = tuned_settings(strategy=strategy | {"weight_decay": 2.0}, train={"untrained": ["frozen"]})
    federation = TunedFederation(settings, start=5.0)
    federation.initial["frozen"] = np.full(3, 0.1)
    federation.run()
    assert federation.mean(first_step) == pytest.approx(5 + 2 * rate - 0.015 * 2.0 * 5, rel=1e-4)
    np.testing.assert_allclose(layout.load(federation.read_model(4))["frozen"], 0.1, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [{}, pytest.param({"sampling_probability": 0.5}, marks=pytest.mark.slow)])
def test_a_large_target_is_reached_without_a_warning(privacy):
    federation = TunedFederation(tuned_settings(100, privacy=privacy), np.linspace(90, 150, 100)).run()
    assert federation.mean(100) == pytest.approx(120, abs=3)
    assert federation.warnings() == []


@pytest.mark.slow
def test_a_rare_risk_is_calibrated():
    federation = TunedFederation(tuned_settings(100, masked=True), np.arange(25) == 0, risk_gradients).run()
    assert expit(federation.mean(100)) == pytest.approx(0.04, rel=0.15)
    assert federation.warnings() == []


@pytest.mark.slow
def test_report_warns_of_an_unreachable_target_and_plots_the_clip_norm():
    federation = TunedFederation(tuned_settings(100), np.linspace(4e4, 6e4, 100)).run()
    assert federation.warnings() == ["not-converged"]
    page = render(*read_bucket(federation.parent_bucket, "orchard"))
    assert "Training had not converged" in page
    assert "Clip norm by round" in page
    assert ">40k<" in page  # a tick near the gradients' norm


@pytest.mark.lengthy
def test_large_values_that_stay_clipped_get_a_warning():
    assert "miscalibrated" in TunedFederation(tuned_settings(20), [1e9, 1, 1, 1, 1]).run().warnings()


@pytest.mark.lengthy
def test_an_event_that_the_noise_hides_gets_a_warning():
    settings = tuned_settings(20, privacy={"epsilon": 0.5})
    federation = TunedFederation(settings, np.arange(300) == 0, risk_gradients, start=-30.0)
    assert "unchecked-fit" in federation.run().warnings()


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(("target", "codes"), [(120.0, ["not-converged"]), (0.1, [])])
def test_a_fixed_rate_warns_if_it_cannot_reach_the_target(target, codes):
    assert TunedFederation(tuned_settings(19, strategy=FIXED), [target]).run().warnings() == codes
