"""DP-SGD under secure aggregation: each client keeps its full noise, and masking only post-processes its update."""

import json

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from fedbucket.aggregator.diagnostics.inspection import verify
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.update import Learned
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.protocol import keys
from fedbucket.protocol.masking.numbers import fixed_point_of, masked_bound
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.public import newest_model
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import FIRST, reference
from tests.support.federations.masked import FIVE_CLIENTS, MaskedFederation, masked_settings
from tests.support.neural.tasks import assignment, make_task, separable, trainer
from tests.support.settings import federation_settings
from tests.support.studies.member_folders import TABLE, MemberFolders, run, text

pytestmark = pytest.mark.lengthy
DP_SGD = {"mechanism": "dp-sgd", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0, "sampling_probability": 0.25}


def dp_sgd_settings(**sections):
    defaults = {"privacy": DP_SGD, "train": {"learning_rate": 1.0}}
    return masked_settings(**(defaults | sections))


@pytest.mark.parametrize("absent", [(), ("cedar",)])
def test_model_is_the_mean_of_the_noised_updates(absent):
    """DP-SGD adds its noise during training. This federation only simulates training, so its updates are known."""
    federation = MaskedFederation(dp_sgd_settings())
    federation.offline.update(absent)
    federation.run()
    present = [client for client in FIVE_CLIENTS if client not in absent]
    cohorts = [present] * federation.settings.rounds
    expected = reference(federation.settings, cohorts)
    for name, tensor in layout.load(expected[-1]).items():
        np.testing.assert_allclose(layout.load(federation.models[-1])[name], tensor, rtol=0, atol=1e-6)
    assert [verdict.verdict for verdict in verify(federation.parent_bucket, "orchard")] == ["good"] * 3


def test_masking_changes_neither_noise_nor_charge():
    federation = MaskedFederation(dp_sgd_settings(rounds=1)).run()
    plain = federation_settings(FIVE_CLIENTS, rounds=1, privacy=DP_SGD, train={"learning_rate": 1.0})
    assert mechanism_of(federation.settings, "alder").events == mechanism_of(plain, "alder").events
    assert epsilon_if_masks_fail(federation.settings) is None  # the guarantee does not rely on the masks
    _, charges, _ = Ledger(federation.states["alder"], "data").read()
    assert len(charges) == 1
    upload = federation.parent_bucket.read(str(keys.Answer("orchard", "alder", 0)))
    assert json.loads(layout.layout_of(upload).metadata["privacy"])["epsilon_federation"] == pytest.approx(4, rel=1e-2)
    assert layout.load(upload).keys() == {"masked", "commit", "sealed"}


@pytest.mark.parametrize("value", [np.nan, np.inf, 1e300])
def test_diverged_update_is_bounded(value):
    federation = MaskedFederation(dp_sgd_settings(rounds=1))
    federation.learners = dict.fromkeys(FIVE_CLIENTS, lambda _: Learned({"layer.bias": np.array([value, 0.0, 0.0])}))
    federation.run()
    assert federation.summary(0).averaged == FIVE_CLIENTS
    moved = layout.load(federation.models[1])["layer.bias"] - FIRST["layer.bias"]
    examples = [entry.examples for entry in federation.settings.client]
    # With `elements=1`, the result is the bound on each single weight.
    client_bounds = [masked_bound(federation.settings, count, elements=1) for count in examples]
    mean_bound = np.average(client_bounds, weights=examples)
    if np.isfinite(value):  # clipped to the bound
        assert moved == pytest.approx([mean_bound, 0, 0], abs=1e-4)
    else:  # a non-finite update counts as zero
        assert moved == pytest.approx([0, 0, 0], abs=1e-4)


def test_a_client_that_ignores_the_bound_voids_the_round(monkeypatch):
    federation = MaskedFederation(dp_sgd_settings(rounds=1))
    federation.learners["alder"] = lambda _: Learned({"layer.bias": np.full(3, 1e5)})
    monkeypatch.setattr("fedbucket.client.privacy.mechanisms.dp_sgd.masked_bound", lambda *_, **__: 1e9)
    assert not federation.run().summary(0).averaged


@pytest.mark.parametrize(
    ("train", "privacy"),
    [
        ({"learning_rate": 1.0}, {}),
        ({"learning_rate": 1e-6, "momentum": 0.99, "local_epochs": 3}, {"clip_norm": 1e-3}),
        ({"learning_rate": 0.5, "weight_decay": 0.5, "proximal_mu": 1.0}, {"clip_norm": 1e-4}),
        ({"learning_rate": 0.01, "optimizer": "adamw", "weight_decay": 0.1}, {"clip_norm": 1e-4}),
        ({"learning_rate": 5.0}, {"epsilon": 0.1, "sampling_probability": 1.0}),
    ],
)
def test_real_training_fits_the_fixed_point_range(train, privacy):
    settings = dp_sgd_settings(train=train, privacy=DP_SGD | privacy, rounds=1)
    inputs, labels = separable(settings.declared("alder").examples)
    rows = TensorDataset(inputs.double(), labels)
    task = make_task(
        model=lambda: torch.nn.Linear(4, 3).double(),
        data=lambda *_: rows,
        loss=lambda outputs, _: outputs.sum(),
    )
    learn = trainer(task, settings)
    learned = learn(assignment(settings, initial_model(task, settings)))
    difference = learned.difference["bias"]
    released, _ = mechanism_of(settings, "alder").release_share({"bias": difference}, normals=None)
    # The release is the difference times the client's weight, so nothing was clipped.
    assert np.array_equal(released["bias"], len(rows) * difference)
    rounding_step = fixed_point_of(settings).step
    assert rounding_step < 1e-6 * np.abs(released["bias"]).max()


def test_a_consortium_approves_and_finishes_a_masked_study(tmp_path):
    members = MemberFolders(tmp_path, ("alder", "birch", "cedar"))
    table = {name: value for name, value in TABLE.items() if name != "holdout"} | {"model": "logistic"}
    settings = members.start(privacy=DP_SGD, table=table, secure_aggregation={})
    review = text(run("approve", members.file(settings.roster[0]), "--show"))
    for client in settings.roster:
        members.approve(client)
    assert "ε is the same if secure aggregation fails" in review
    assert "a round takes about" in review
    members.step(10)
    assert newest_model(members.bucket, settings.name) == 2
    assert [verdict.verdict for verdict in verify(members.bucket, settings.name)] == ["good"] * 2
