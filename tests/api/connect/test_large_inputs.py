"""A site warns of large inputs that the study cannot scale, and still sends its update."""

import numpy as np
import pytest
import torch
from torch import nn

import fedbucket
from tests.support.federations.connected import Federation, poll

WARNING = "this study cannot scale them"
TARGETS = np.full((16, 1), 120, np.float32)
AGES = {
    "in years": (np.linspace(20, 80, 16), True),
    "scaled": (np.linspace(-2, 2, 16), False),
    "scaled, with outliers": ([np.nan, np.inf, 999, *[0] * 13], False),
}


def gradients(weights, batch, seeds):
    inputs, _ = batch
    return {"weight": inputs[:, None]}


@pytest.mark.lengthy
@pytest.mark.parametrize("is_pytorch", [True, False])
@pytest.mark.parametrize(("ages", "is_warned"), AGES.values(), ids=AGES)
def test_only_an_input_that_is_mostly_large_gets_a_warning(tmp_path, caplog, ages, is_warned, is_pytorch):
    model = nn.Linear(2, 1, bias=False)
    fedbucket.new_from_model(tmp_path / "loop", model, {"north": 16}, rounds=10 if is_pytorch else 100)
    inputs = np.column_stack([ages, np.arange(16) % 2]).astype(np.float32)
    round_ = poll(Federation(tmp_path).connect())
    if is_pytorch:
        assert round_.train(model, (inputs, TARGETS), nn.MSELoss())
    else:
        assert round_.submit_gradients(gradients, (inputs, TARGETS))
    assert (WARNING in caplog.text) == is_warned


def test_token_ids_get_no_warning(tmp_path, caplog):
    model = nn.Sequential(nn.Embedding(99, 1), nn.Flatten())
    fedbucket.new_from_model(tmp_path / "loop", model, {"north": 16})
    assert poll(Federation(tmp_path).connect()).train(model, (torch.full((16, 1), 50), TARGETS), nn.MSELoss())
    assert WARNING not in caplog.text


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize(
    ("unit", "local_epochs", "is_warned"), [(1000, None, True), (1, None, False), (1000, 1, False)]
)
def test_only_one_exact_step_warns_of_large_targets(tmp_path, caplog, unit, local_epochs, is_warned):
    model = nn.Linear(1, 1)
    rows = torch.ones(16, 1), unit * TARGETS
    options = {"epsilon": None, "local_epochs": local_epochs, "rounds": 1}
    fedbucket.new_from_model(tmp_path / "loop", model, {"north": 16}, **options)
    poll(Federation(tmp_path).connect()).train(model, rows, nn.MSELoss())
    assert ("price / 100_000" in caplog.text) == is_warned
    run = fedbucket.simulate(model, rows, nn.MSELoss(), sites=2, quiet=True, **options)
    assert ("price / 100_000" in str(run.result.notices)) == is_warned
