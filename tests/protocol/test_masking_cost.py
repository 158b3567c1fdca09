"""The forecast of secure aggregation matches real messages, and a study of over 100 sites gets it as a warning."""

import warnings

import numpy as np
import pytest
import torch

import fedbucket
from benchmarks.secure.masked_round import measure
from benchmarks.secure.masking import Round, Task
from fedbucket.protocol.masking.cost import count_share_bytes, estimate_request_bytes, warn_of_many_masked_sites
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import list_start_warnings
from fedbucket.wording import size
from tests.support.federations.connected import run_successfully


def masked_settings(sites):
    return Round(Task(clients=sites, dropped=0, parameters=10)).settings


def test_forecast_matches_the_bytes_of_a_round():
    measured = measure(sites=20)
    weight_bytes = 4000
    assert measured["site_request_bytes"] == pytest.approx(estimate_request_bytes(20), rel=0.03)
    assert measured["site_upload_bytes"] - weight_bytes == pytest.approx(count_share_bytes(20), rel=0.15)


def test_warning_states_the_bytes_and_the_time():
    (notice,) = warn_of_many_masked_sites(masked_settings(101))
    assert notice.severity == "warning"
    assert size(count_share_bytes(101)) in str(notice)
    assert "CPU time" in str(notice)


@pytest.mark.lengthy
def test_rehearsal_is_warned_before_it_starts():
    data = torch.randn(101 * 20, 2), torch.arange(101 * 20) % 2
    with warnings.catch_warnings(action="ignore"):
        warnings.filterwarnings("error", "Secure aggregation among 101 sites")
        with pytest.raises(fedbucket.StudyWarning):
            fedbucket.simulate(torch.nn.Linear(2, 2), data, sites=101, rounds=1, baselines=False, quiet=True)


def test_every_start_has_the_warning():
    model = layout.dump({"weights": np.zeros(10, np.float32)}, {})
    assert "many-masked-sites" in [notice.code for notice in list_start_warnings(masked_settings(101), model)]


def test_hundred_sites_get_no_warning():
    assert warn_of_many_masked_sites(masked_settings(100)) == []


def test_study_without_masks_gets_no_warning():
    assert warn_of_many_masked_sites(masked_settings(101).model_copy(update={"secure_aggregation": None})) == []


@pytest.mark.lengthy
def test_a_new_task_is_warned(tmp_path):
    clients = [f"--client=site-{number}=100" for number in range(101)]
    output = run_successfully("new", tmp_path / "study", "--epsilon", 4, *clients)
    assert "Secure aggregation among 101 sites" in output
