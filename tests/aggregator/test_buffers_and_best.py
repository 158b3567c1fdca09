"""Server optimizers only average buffers, and early stopping names the best model."""

import numpy as np
import pytest

from fedbucket.aggregator import inspection, rounds
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.public import name_buffers
from fedbucket.protocol.records import Best
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import FIRST, model_file
from tests.support.federations.federation import Federation
from tests.support.settings import federation_settings

OPTIMIZERS = [{"name": "fedavgm"}, {"name": "fedadam", "learning_rate": 0.1}]


def run(strategy, buffers=()):
    federation = Federation(federation_settings(strategy=strategy))
    first = model_file(federation.settings, 0, FIRST, **name_buffers(federation.settings, buffers))
    rounds.start(federation.parent_bucket, federation.settings, first)
    return federation.run()


@pytest.mark.parametrize("strategy", OPTIMIZERS, ids=lambda strategy: strategy["name"])
def test_named_buffers_get_the_plain_mean_and_all_else_the_optimizer_s_step(strategy):
    named = run(strategy, ["layer.bias"])
    found, stepped, averaged = (
        layout.load(each.models[-1]) for each in (named, run(strategy), run({"name": "fedavg"}))
    )
    assert np.array_equal(found["layer.bias"], averaged["layer.bias"])
    assert not np.allclose(stepped["layer.bias"], averaged["layer.bias"])
    assert np.array_equal(found["layer.weight"], stepped["layer.weight"])
    assert {verdict.verdict for verdict in inspection.verify(named.parent_bucket, "orchard")} == {"good"}


def test_starting_again_keeps_a_first_model_that_names_no_buffers():
    federation = run(OPTIMIZERS[0])
    before = federation.models
    settings = federation.settings
    rounds.start(
        federation.parent_bucket, settings, model_file(settings, 0, FIRST, **name_buffers(settings, ["layer.bias"]))
    )
    assert federation.models == before


@pytest.mark.parametrize(
    ("accuracies", "best"),
    [([0.1, 0.7, 0.6, 0.7, 0.9], 1), ([0.5, 0.4, 0.8, 0.9, 0.3], 3), ([0.1, 0.2, 0.3, 0.4, 0.5], None)],
)
def test_the_first_model_with_the_best_metric_is_named_if_a_later_one_was_no_better(accuracies, best):
    settings = federation_settings(rounds=5, metrics={"share": "open"}, stop={"patience": 2})
    federation = Federation(settings, metrics=lambda _, round_: {"accuracy": accuracies[round_]}).run()
    found = find(federation.parent_bucket, str(keys.Best("orchard")), Best)
    assert (found and (found.round, found.value)) == (best and (best, pytest.approx(accuracies[best])))
