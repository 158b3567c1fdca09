"""A FedAvg study warns if a site takes under a hundred steps."""

import pytest
import torch
from torch import nn

import fedbucket
from tests.support.federations.connected import run_successfully

WARNING = "Training may be too short"
FEDAVG = {"epsilon": None, "local_epochs": 1}
TEXTBOOK = FEDAVG | {"optimizer": "sgd", "learning_rate": 0.03}


@pytest.mark.parametrize(
    ("options", "steps"),
    [
        (FEDAVG, 80),  # south repeats its one batch four times
        (FEDAVG | {"rounds": 25}, None),
        (TEXTBOOK, 20),
        (TEXTBOOK | {"batch_size": 3}, 80),
        (TEXTBOOK | {"batch_size": 2}, None),
        (TEXTBOOK | {"local_epochs": 5}, None),
        (TEXTBOOK | {"rounds": 99}, 99),
        (TEXTBOOK | {"rounds": 100}, None),
        ({"epsilon": None, "rounds": 20}, None),
        ({"epsilon": 4, "rounds": 20}, None),
    ],
)
def test_a_new_study_counts_the_steps_of_its_smallest_site(tmp_path, capsys, options, steps):
    fedbucket.new_from_model(tmp_path / "scans", nn.Linear(3, 1), {"north": 500, "south": 12}, **options)
    printed = " ".join(capsys.readouterr().err.split())
    assert (WARNING in printed) == (steps is not None)
    assert (f"south takes only {steps} gradient steps" in printed) == (steps is not None)


@pytest.mark.lengthy
def test_a_rehearsal_warns_once_and_names_the_remedies():
    inputs = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
    with pytest.warns(fedbucket.StudyWarning) as caught:
        fedbucket.simulate(nn.Linear(3, 1), (inputs, inputs[:, :1]), nn.MSELoss(), sites=2, baselines=False, **FEDAVG)
    (message,) = [str(warning.message) for warning in caught if WARNING in str(warning.message)]
    assert all(name in message for name in ("batch_size", "local_epochs", "rounds"))


@pytest.mark.parametrize(
    ("options", "warns"),
    [((), False), (("--template", "image"), False), (("--template", "sklearn"), False), (("--rounds", 5), True)],
)
def test_a_new_task_warns_only_if_it_is_short(tmp_path, options, warns):
    assert (WARNING in run_successfully("new", tmp_path / "study", "--no-privacy", *options)) == warns


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("method", "large_rows", "is_warned"),
    [(TEXTBOOK, 96, False), (TEXTBOOK, 224, True), (FEDAVG, 224, False), (FEDAVG, 1280, True)],
)
def test_a_result_warns_if_a_site_took_far_fewer_steps(method, large_rows, is_warned):
    inputs = torch.randn(large_rows, 3, generator=torch.Generator().manual_seed(0))
    sites = {"north": (inputs, inputs[:, :1]), "south": (inputs[:32], inputs[:32, :1])}
    with pytest.warns(fedbucket.StudyWarning) as caught:
        run = fedbucket.simulate(nn.Linear(3, 1), sites, nn.MSELoss(), baselines=False, rounds=2, **method)
    assert sum("risks can be biased" in str(warning.message) for warning in caught) == is_warned
    assert ("risks can be biased" in str(run.summary.get("notices"))) == is_warned
