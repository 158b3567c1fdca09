"""What the released figures of a private study say about a model that has learned nothing, or too little."""

import pytest

from fedbucket.networks.tasks.failed_training import explain_failed_training
from fedbucket.networks.tasks.fit_warnings import judge_tuned_fit
from fedbucket.protocol.tuning_record import TUNING, TuningRecord
from tests.support.settings import federation_settings

PRIVACY = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}


def explain(**figures):
    roster = [{"id": site, "examples": 400} for site in ("alder", "birch")]
    settings = federation_settings(client=roster, privacy=PRIVACY)
    record = TuningRecord(recent_noise=0.1, **figures)
    return explain_failed_training(settings, {TUNING: record.model_dump_json()})


def test_a_study_without_a_step_is_untrained():
    assert "the model is untrained" in explain(found_scale=True)


def test_gradients_within_the_noise_have_taught_nothing():
    assert "has learned nothing" in explain(found_scale=False, clip_norms=((1, 1.0),), recent_mass=0.29)


@pytest.mark.parametrize(("found_scale", "mass"), [(False, 0.31), (True, 0.0)])
def test_either_sign_of_gradients_is_enough(found_scale, mass):
    assert explain(found_scale=found_scale, clip_norms=((1, 1.0),), recent_mass=mass) is None


@pytest.mark.parametrize(
    ("mass", "noise", "codes"),
    [(0.045, 0.0115, ["unchecked-fit"]), (0.045, 0.003, []), (0.17, 0.024, [])],  # the first had a total of 1.37
)
def test_a_rare_event_is_withheld_if_the_noise_blurs_its_count(mass, noise, codes):
    record = TuningRecord(found_scale=True, clip_norms=((1, 1.0), (2, 1.0)), recent_mass=mass, recent_noise=noise)
    assert [notice.code for notice in judge_tuned_fit(record, federation_settings())] == codes
