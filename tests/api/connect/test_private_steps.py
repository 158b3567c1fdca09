"""A study that protects each example accepts only `Round.train` and `Round.submit_gradients`, which clip per example.

The model is a linear regression that starts at zero and has the true weights (1, -1, 0). The default site, north,
declares 300 examples, and the clip norm is 1.
"""

import itertools
import subprocess
import sys

import numpy as np
import pytest

import fedbucket
from fedbucket.api.connect import connection
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.protocol.errors import SettingsError, TaskError
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import read_federation
from tests.support.federations.connected import EXAMPLES, Federation, create, poll, run_successfully
from tests.support.neural.linear import CALLS, PROTECTED, ZEROS, answer, compute_step, draw_rows, gradients, start
from tests.support.studies.member_folders import MemberFolders, read_json, run, text


@pytest.mark.parametrize("call", CALLS)
def test_step_is_the_clipped_sum_over_the_declared_examples(tmp_path, call):
    inputs, targets = draw_rows(280)
    exact = -2 * targets * inputs.astype(float)  # each example's gradient of the squared error, at zero weights
    clipped = exact / np.maximum(1, np.linalg.norm(exact, axis=1, keepdims=True))
    step = compute_step(start(tmp_path), call, (inputs, targets))
    np.testing.assert_allclose(step, -clipped.sum(axis=0) / EXAMPLES["north"], atol=1e-3)


@pytest.mark.sampled(cases=4)
@pytest.mark.lengthy
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("weight", [0.0, 1e-30, 1e6, 3e38])
def test_one_example_moves_the_step_by_at_most_the_clip_norm(tmp_path, call, weight):
    federation = start(tmp_path)
    weights = {"weight": np.full((1, 3), weight, np.float32)}
    rows = draw_rows(128)
    without = compute_step(federation, call, rows, weights)
    for value in (5.0, 1e12, 3e38, np.inf, np.nan):
        neighbour = tuple(np.insert(column, 7, value, axis=0) for column in rows)
        moved = compute_step(federation, call, neighbour, weights) - without
        assert EXAMPLES["north"] * np.linalg.norm(moved) <= 1 + 1e-5


@pytest.mark.lengthy
@pytest.mark.parametrize("call", CALLS)
def test_masked_study_learns_and_spends_its_epsilon(tmp_path, call):
    federation = start(tmp_path)
    for _ in range(2):
        federation.answer_round(lambda client, round_: answer(round_, call, draw_rows(EXAMPLES[client])))
    final = federation.connect().final_model().weights["weight"][0]
    assert final[0] > 0.05
    assert final[1] < -0.05
    assert read_json("privacy", "ledger", federation.file())["epsilon_spent"] == pytest.approx(4)
    assert "2 rounds, 0 bad" in run_successfully("verify", federation.bucket.url)


def use_dp_sgd(text):
    text = text.replace("ornstein-uhlenbeck", "dp-sgd")
    return text.replace("clip_norm =", "sampling_probability = 1.0\nclip_norm =")


@pytest.mark.parametrize("edit", [pytest.param(lambda text: text, id="unchanged"), use_dp_sgd])
def test_trained_weights_are_refused_before_any_charge(tmp_path, monkeypatch, edit):
    federation = start(tmp_path, edit=edit)
    run_successfully("client", "fetch", federation.file(), "--out", tmp_path / "global.npz")
    refusal = run("client", "submit", federation.file(), tmp_path / "global.npz")
    assert refusal.exit_code == 1
    assert "submit_gradients" in text(refusal)
    with pytest.raises(TaskError, match="submit_gradients"):
        poll(federation.connect()).submit(ZEROS)
    # A dishonest parent could get past the first check by showing it different settings. A later check must refuse too.
    monkeypatch.setattr(connection, "check_trained_weights_allowed", lambda settings: None)
    with pytest.raises(TaskError, match="submit_gradients"):
        poll(federation.connect()).submit(ZEROS)
    assert federation.count_charges() == 0
    assert federation.uploads() == []


def test_dp_sgd_takes_a_module_but_no_gradients(tmp_path):
    round_ = poll(start(tmp_path, edit=use_dp_sgd).connect())
    with pytest.raises(TaskError, match="ornstein-uhlenbeck"):
        answer(round_, "submit_gradients", draw_rows(300))
    assert answer(round_, "train", draw_rows(300))


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("options", [(), ("--epsilon", 4)])
def test_other_studies_refuse_the_calls(tmp_path, call, options):
    """Neither study protects each example: that needs `--protect example` as well as `--epsilon`."""
    with pytest.raises(TaskError, match="--protect example"):
        answer(poll(Federation(tmp_path, *options, initial=ZEROS).connect()), call, draw_rows(10))


@pytest.mark.parametrize("call", CALLS)
def test_undeclared_examples_are_refused(tmp_path, call):
    federation = start(tmp_path)
    with pytest.raises(TaskError, match="301"):
        answer(poll(federation.connect()), call, draw_rows(301))
    assert federation.count_charges() == 0


@pytest.mark.parametrize("call", CALLS)
def test_missed_round_warns_and_the_loop_continues(tmp_path, call, caplog):
    federation = start(tmp_path)
    round_ = poll(federation.connect())
    run_successfully("stop", federation.bucket.url, "--yes")
    assert answer(round_, call, draw_rows(300)) is False
    assert "closed before north answered" in caplog.text
    assert federation.count_charges() == 0


def scale_gradients(factor):
    """Return a gradient function that multiplies the true gradients by `factor(weights, batch)`."""

    def scaled(weights, batch, seeds):
        return {"weight": gradients(weights, batch, seeds)["weight"] * factor(weights, batch)}

    return scaled


def hidden_batch_statistic(weights, batch):
    """Return a factor that depends on the whole batch, unless the weights are zero."""
    inputs, _ = batch
    return 1 + (inputs * weights["weight"]).mean()


def other_rows_targets(weights, batch):
    """Return, as a column, the target of the row two positions before each row."""
    _, targets = batch
    return np.roll(targets, 2)[:, None]


CALL_NUMBERS = itertools.count(1)
LATE_FACTORS = itertools.chain([1] * 8, itertools.repeat(2))  # the factor changes only after eight calls

# Each function returns a result of the wrong form, or a gradient that depends on more than the weights, its example and
# its seed. A batch is (inputs, targets).
FAULTY_FUNCTIONS = {
    "batch statistics": scale_gradients(lambda weights, batch: batch[0].mean()),
    "batch statistics that zero weights hide": scale_gradients(hidden_batch_statistic),
    "another row's target": scale_gradients(other_rows_targets),
    "state": scale_gradients(lambda weights, batch: next(CALL_NUMBERS)),
    "state after a warm-up": scale_gradients(lambda weights, batch: next(LATE_FACTORS)),
    "own randomness": scale_gradients(lambda weights, batch: np.random.random()),
    "a mean gradient": lambda weights, batch, seeds: ZEROS,
    "an unknown name": lambda weights, batch, seeds: {"other": batch[0]},
    "no gradient": lambda weights, batch, seeds: {},
}


@pytest.mark.lengthy
@pytest.mark.parametrize("fault", FAULTY_FUNCTIONS)
def test_faulty_gradient_function_is_refused(tmp_path, fault):
    federation = start(tmp_path)
    with pytest.raises(TaskError, match="Nothing was charged"):
        poll(federation.connect()).submit_gradients(FAULTY_FUNCTIONS[fault], draw_rows(300))
    assert federation.count_charges() == 0


def test_each_example_appears_once_in_shuffled_nested_batches(tmp_path):
    initial = {"net/0/w": np.zeros(2, np.float32), "batch_stats/mean": np.full(2, 3, np.float32)}
    template = {"net": [{"w": None}], "batch_stats": {"mean": None}}
    federation = start(tmp_path, initial=initial)
    batches = {client: [] for client in EXAMPLES}

    def submit(client, round_):
        def record(weights, batch, seeds):
            batches[client].append(batch["id"])
            ones = np.ones((len(seeds), *weights["net"][0]["w"].shape))
            return {"net": [{"w": ones}], "batch_stats": {"mean": ones}}

        round_.submit_gradients(record, {"id": np.arange(2, 100)}, like=template, batch_size=50)

    federation.answer_round(submit)
    seen = np.stack(batches["north"])
    real_ids = seen[(seen > 1) & (seen < 100)]  # all other ids belong to synthetic examples
    assert sorted(real_ids) == list(range(2, 100))
    assert list(real_ids) != list(range(2, 100))
    weights = poll(federation.connect()).weights_like(template)
    assert (weights["net"][0]["w"] < 0).all()
    assert list(weights["batch_stats"]["mean"]) == [3, 3]  # running statistics are not trained, despite their gradient


@pytest.mark.lengthy
def test_gradients_need_no_pytorch(tmp_path):
    federation = start(tmp_path)
    script = f"""
import sys, numpy, fedbucket
round_ = next(fedbucket.connect({str(federation.file())!r}).rounds())
round_.submit_gradients(lambda weights, batch, seeds: {{"weight": batch[0]}}, (numpy.ones((300, 1, 3)),))
assert "torch" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], check=True)
    assert federation.count_charges() == 1


@pytest.mark.parametrize(
    "changes",
    [
        {"train.local_epochs": 2},
        {"privacy.unit": "person"},
        {"metrics.share": "noised", "metrics.noise_multiplier": 50.0},
    ],
)
def test_settings_without_a_proof_are_refused(tmp_path, changes):
    create(tmp_path, *PROTECTED, "--no-secure-aggregation")
    refused_setting, *_ = changes
    with pytest.raises(SettingsError, match=rf"{refused_setting}: .*external"):
        read_federation(tmp_path / "loop/federation.toml", changes)


def test_counts_are_required(tmp_path):
    np.savez(tmp_path / "initial.npz", **ZEROS)
    assert "--client ID=EXAMPLES" in text(run("new", tmp_path / "s", "--weights", tmp_path / "initial.npz", *PROTECTED))


@pytest.mark.lengthy
def test_consortium_reviews_and_finishes_a_sampled_study(tmp_path):
    clients = ("alder", "cedar", "elm", "fir")
    members = MemberFolders(tmp_path, clients)
    create(tmp_path, *PROTECTED, "--sampling-probability", 0.5, initial=ZEROS)
    draft = tmp_path / "loop/federation.toml"
    changes = ["--set=round.quorum=4", *(f"--set=client.{client}.examples=400" for client in clients)]
    run_successfully("start", draft, "--parent", members.bucket.url, "--purpose", "Try it", "--yes", *changes)
    settings = read_settings(members.bucket, "grove.loop")
    # Four sites now share the noise, instead of the draft's three. Each adds less, so its unmasked update reveals more.
    assert settings.privacy.epsilon_if_masks_fail > read_federation(draft).privacy.epsilon_if_masks_fail
    assert "prepares one example from others" in str(privacy_statement(settings))
    for client in clients:
        review = text(members.approve(client))
        assert "prepares each example by itself" in review
        assert "per row" not in review  # an example can have several rows
    members.step(2)
    connections = [fedbucket.connect(members.file(client)) for client in clients]
    for _ in range(2):
        for member, call in zip(connections, itertools.cycle(CALLS)):
            assert answer(poll(member), call, draw_rows(400))
        members.step(2)
    assert connections[0].final_model().weights["weight"][0, 0] > 0.05
    assert len(Ledger(connections[0].state, "data").charges(settings.sha256)) == 2
    assert "2 rounds, 0 bad" in run_successfully("verify", members.bucket.url)
