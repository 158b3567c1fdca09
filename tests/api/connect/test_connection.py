"""A site's script answers rounds through `fedbucket.connect`. The parent's bucket is a local folder.

`poll(connection)` returns the round that awaits the site's weights, or None. EXAMPLES gives each of the three sites'
number of examples, and INITIAL is the first model, with the tensors "w" and "scale".
"""

import math
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from scipy.optimize import brentq
from scipy.stats import norm

import fedbucket
from fedbucket.api.connect.selection import Participant
from fedbucket.client import rounds
from fedbucket.protocol import keys
from fedbucket.protocol.errors import (
    ConsentRefused,
    DifferentContent,
    InvalidTensorFile,
    RunStopped,
    SettingsError,
    StoreUnavailable,
    TaskError,
)
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import EXAMPLES, INITIAL, Federation, poll, run_successfully, shift_weights

DP_ONLY = ("--epsilon", 8, "--no-secure-aggregation")
WIDE = {"w": np.zeros(20_000, np.float32)}


@pytest.mark.parametrize("is_masked", [False, True])
def test_without_noise_the_model_is_numpys_weighted_mean(tmp_path, generator, is_masked):
    options = ["--secure-aggregation"] if is_masked else []
    federation = Federation(tmp_path, *options)
    trained = {client: INITIAL | {"w": generator.normal(size=(2, 3)).astype("f4")} for client in EXAMPLES}
    for _ in range(2):
        federation.finish_round(lambda client, _: trained[client])
    connection = federation.connect()
    assert list(connection.rounds(timeout=0)) == []
    tensors = [update["w"] for update in trained.values()]
    expected = np.average(tensors, axis=0, weights=list(EXAMPLES.values()))
    np.testing.assert_allclose(connection.final_model().weights["w"], expected, atol=1e-6)
    has_masked_tensor = "masked" in layout.load(federation.upload())
    assert has_masked_tensor == is_masked
    assert "2 rounds, 0 bad" in run_successfully("verify", federation.bucket.url)


def gaussian_delta(mu, epsilon):
    """Return the δ of a Gaussian mechanism whose sensitivity is `mu` standard deviations (Balle and Wang, 2018)."""
    return norm.cdf(mu / 2 - epsilon / mu) - math.exp(epsilon) * norm.cdf(-mu / 2 - epsilon / mu)


@pytest.mark.parametrize(("options", "variance"), [(DP_ONLY, 3), (("--epsilon", 8), 3 / 2)])
def test_noise_matches_the_analytic_gaussian_mechanism(tmp_path, options, variance):
    """`variance` is the variance of the three sites' summed noise, in units of the variance that protects one site.

    Without secure aggregation, each site adds one unit. With it, any two sites together add one unit.
    """
    mu = brentq(lambda mu: gaussian_delta(mu, epsilon=8) - 1e-5, 0.1, 10)  # solve for δ = 1e-5
    sensitivity = 2  # replacing a site moves its update by up to two clip norms
    num_rounds = 2
    sd = sensitivity * math.sqrt(num_rounds) / mu
    federation = Federation(tmp_path, *options, initial=WIDE)
    federation.finish_round(lambda _, weights: weights)
    sd_of_mean = sd * math.sqrt(variance) / len(EXAMPLES)
    assert federation.model(1)["w"].std() == pytest.approx(sd_of_mean, rel=0.03)


@pytest.mark.lengthy
@pytest.mark.parametrize("start", [np.float32(0), np.float16(1), np.float64(-5)], ids=repr)
@pytest.mark.parametrize(("value", "length"), [(1e4, 1), (np.nan, 0), (-np.inf, 0)])
def test_private_submit_clips_and_charges_any_values(tmp_path, monkeypatch, start, value, length):
    """`length` is the norm of the uploaded change: the clip norm 1, or 0 because a non-finite update is zeroed."""
    monkeypatch.setattr("fedbucket.deployment.runtime.client_side.system_normals", np.zeros)
    federation = Federation(tmp_path, *DP_ONLY, initial={"w": np.full(4, start)})
    assert poll(federation.connect()).submit({"w": np.array([value, 9, 9, 9])})
    change = layout.load(federation.upload())["w"] - start
    assert np.linalg.norm(change) == pytest.approx(length, abs=2e-3)
    assert federation.count_charges() == 1


def test_private_submit_tolerates_dtype_overflow(tmp_path):
    federation = Federation(tmp_path, "--epsilon", 8, initial={"w": np.zeros(2, np.float16)})
    assert poll(federation.connect()).submit({"w": np.array([1e300, 0])})


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        (INITIAL | {"w": np.full((2, 3), np.nan)}, "NaN or infinity in 'w'"),
        (INITIAL | {"w": np.zeros((3, 2))}, r"\(3, 2\), expected \(2, 3\)"),
        (INITIAL | {"loss": 0.3}, "'loss' is not"),
        ({"w": INITIAL["w"]}, "'scale' is missing"),
        ({f"module.{name}": array for name, array in INITIAL.items()}, "DistributedDataParallel"),
        (INITIAL | {"w": torch.zeros(2, 3).to_sparse()}, "dense"),
        (list(INITIAL.values()), "got list"),
    ],
)
def test_submit_can_be_retried_after_invalid_weights(tmp_path, weights, message):
    federation = Federation(tmp_path)
    with pytest.raises(TaskError, match=message):
        poll(federation.connect()).submit(weights)
    assert federation.uploads() == []
    assert poll(federation.connect()).submit(shift_weights(INITIAL, 1))


def test_counters_and_extra_state_are_not_uploaded(tmp_path):
    model = torch.nn.BatchNorm1d(2)
    initial = {name: tensor.numpy() for name, tensor in model.state_dict().items()}
    federation = Federation(tmp_path, initial=initial)
    round_ = poll(federation.connect())
    model.load_state_dict(round_.state_dict())
    model(torch.full((4, 2), 5.0))
    round_.submit(model.bfloat16().state_dict(keep_vars=True) | {"_extra_state": {"rows": 4}})
    uploaded = layout.load(federation.upload())
    assert uploaded.keys() == {"weight", "bias", "running_mean", "running_var"}
    assert uploaded["running_mean"].tolist() == [0.5, 0.5]  # the default momentum 0.1, times the batch mean 5


def test_a_second_submission_makes_no_second_release_or_charge(tmp_path, caplog):
    federation = Federation(tmp_path, *DP_ONLY)
    first = poll(federation.connect())
    restarted = poll(federation.connect())
    first.submit(shift_weights(INITIAL, 1))
    uploaded = federation.upload()
    assert restarted.submit(shift_weights(INITIAL, -1)) is False
    assert "not used" in caplog.text
    assert federation.upload() == uploaded
    assert federation.count_charges() == 1


def test_a_restart_uploads_the_stored_release_instead_of_training(tmp_path):
    federation = Federation(tmp_path, *DP_ONLY)
    poll(federation.connect()).submit(shift_weights(INITIAL, 1))
    uploaded = federation.upload()
    federation.bucket.remove(*federation.uploads())  # as if the script had died before its upload
    assert poll(federation.connect()) is None
    assert federation.upload() == uploaded
    assert federation.count_charges() == 1


def test_a_round_that_has_closed_refuses_weights_without_a_charge(tmp_path):
    federation = Federation(tmp_path, *DP_ONLY)
    round_ = poll(federation.connect())
    run_successfully("stop", federation.bucket.url, "--yes")
    with pytest.raises(fedbucket.RoundClosed):
        round_.submit(shift_weights(INITIAL, 1))
    assert federation.count_charges() == 0
    with pytest.raises(RunStopped):
        poll(federation.connect())


def test_a_model_that_the_parent_has_replaced_is_refused(tmp_path):
    federation = Federation(tmp_path, *DP_ONLY)
    key = str(keys.Model("loop", 0))
    round_ = poll(federation.connect())
    federation.bucket.remove(key)
    federation.bucket.create(key, layout.dump(shift_weights(INITIAL, np.nan), {}))
    with pytest.raises(DifferentContent):
        round_.submit(shift_weights(INITIAL, 1))
    with pytest.raises(InvalidTensorFile, match="not finite"):
        poll(federation.connect())
    assert federation.count_charges() == 0


def test_lowered_budget_skips_the_round(tmp_path, caplog):
    federation = Federation(tmp_path, *DP_ONLY)
    connection = federation.connect()
    federation.file().write_text(federation.file().read_text().replace("\nepsilon = 8.0", "\nepsilon = 1.0"))
    assert poll(connection) is None
    assert "skips round 1/2" in caplog.text
    assert federation.uploads() == ["loop/updates/north/000000.withdrawn.json"]


def test_client_run_never_trains_an_external_study(tmp_path):
    federation = Federation(tmp_path, *DP_ONLY)
    run_successfully("client", "run", federation.file(), "--once")
    # Any training would call `pytest.fail`. The result None means that nothing was uploaded.
    assert rounds.train(replace(Participant(federation.file()).client, learn=pytest.fail), "loop", 0) is None
    assert federation.uploads() == []
    assert federation.count_charges() == 0


def test_a_study_with_another_trainer_takes_no_weights(tmp_path):
    federation = Federation(tmp_path)
    key = str(keys.Settings("loop"))
    other = federation.settings.model_copy(update={"trainer": None})  # fedbucket trains, instead of the site's script
    federation.bucket.remove(key)
    federation.bucket.create(key, other.to_bytes())
    federation.file().write_text(federation.file().read_text().replace(federation.settings.sha256, other.sha256))
    with pytest.raises(ConsentRefused, match="client run"):
        federation.connect()
    submitting = replace(Participant(federation.file()).client, learn=pytest.fail, has_external_weights=True)
    assert rounds.train(submitting, "loop", 0) is None


def test_settings_that_are_not_the_pinned_ones_give_no_round(tmp_path):
    federation = Federation(tmp_path)
    client_file = federation.file()
    with_wrong_pin = client_file.read_text().replace(federation.settings.sha256, "0" * 64)
    client_file.write_text(with_wrong_pin)
    with pytest.raises(ConsentRefused, match="pinned"):
        poll(federation.connect())
    with pytest.raises(SettingsError, match="'other'"):
        fedbucket.connect(federation.file(), "other")


@pytest.mark.lengthy
def test_a_script_that_leaves_its_loop_still_helps_to_unmask(tmp_path):
    federation = Federation(tmp_path, "--secure-aggregation")

    def submit_once(client):
        with federation.connect(client) as connection:
            poll(connection).submit(shift_weights(INITIAL, 2))

    with ThreadPoolExecutor() as pool:
        scripts = [pool.submit(submit_once, client) for client in EXAMPLES]
        while wait(scripts, timeout=0.1).not_done:
            federation.sweep()
    for script in scripts:
        script.result()  # raise the thread's exception, if any
    federation.sweep()
    assert federation.model(1)["scale"] == INITIAL["scale"] + 2


def test_an_outage_is_logged_and_the_next_poll_finds_the_round(tmp_path, monkeypatch, caplog):
    connection = Federation(tmp_path).connect()
    with monkeypatch.context() as patch:
        patch.setattr(FileStore, "list", Mock(side_effect=StoreUnavailable("the network is down")))
        assert poll(connection) is None
    assert "the network is down" in caplog.text
    assert poll(connection) is not None
