"""A script learns how good its model is, shares that only by consent, and prints little."""

import json

import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch import nn

import fedbucket
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import Federation, poll
from tests.support.studies.member_folders import run

INPUTS = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
EVENTS = (INPUTS[:, :1] > 0.5).float()
ROWS = (INPUTS, EVENTS)
LOSS = nn.BCEWithLogitsLoss()


def finish(folder, model, metrics=None, **options):
    fedbucket.new_from_model(folder / "loop", model, {"north": 40}, rounds=2, **options)
    federation = Federation(folder)
    client = fedbucket.connect(federation.file())
    for _ in range(2):
        poll(client).train(model, ROWS, LOSS, held_out=ROWS, metrics=metrics)
        federation.sweep()
    return federation, client


@pytest.mark.slow
@pytest.mark.lengthy
def test_a_site_compares_the_final_model_with_its_own(tmp_path, caplog):
    def brier(output, target):
        return {"brier": (output.sigmoid() - target).square().mean(), "spread": output.std()}

    model = nn.Linear(3, 1)
    model.weight.data = torch.tensor([[-0.5, 0, 0]])
    federation, client = finish(tmp_path, model)
    objects = [info.key for info in federation.bucket.list("loop/")]
    inputs = torch.randn(100, 3, generator=torch.Generator().manual_seed(1))
    held_out = inputs, (inputs[:, :1] > 0.5).float()
    with torch.no_grad():
        expected = brier(client.final_model().load_into(model)(inputs), held_out[1])["brier"].item()
        measures = client.evaluate(model, held_out, LOSS, metrics=brier, training=ROWS)
    assert measures["brier"] == pytest.approx(expected)
    assert measures["auc_of_local_only"] > 0.95
    assert measures["brier_gain"] == pytest.approx(measures["brier_of_local_only"] - expected)
    assert "spread_of_local_only" in measures
    assert "spread_gain" not in measures
    assert measures["auc_gain_high"] < 0
    assert measures["auc_of_personalized"] > 0.95
    personalized_gain = measures["brier_of_local_only"] - measures["brier_of_personalized"]
    assert measures["brier_personalized_gain"] == pytest.approx(personalized_gain)
    assert caplog.text.count("fedbucket.personalize") == 1
    assert "local-only model is significantly better" in caplog.text
    assert [info.key for info in federation.bucket.list("loop/")] == objects

    assert "loss_gain" not in client.evaluate(model, held_out, LOSS, training=(INPUTS * torch.nan, EVENTS))
    assert "local-only model failed" in caplog.text


def test_a_round_leaves_a_shared_encoder_unchanged(tmp_path):
    encoder = nn.Linear(3, 3)
    initial = encoder.weight.clone()
    finish(tmp_path, lambda: nn.Sequential(encoder, nn.Linear(3, 1)))
    assert torch.equal(encoder.weight, initial)


def test_the_final_model_is_measured_at_the_site_only(tmp_path, caplog):
    model = nn.Linear(3, 1)
    initial = model.weight.clone()
    federation, client = finish(tmp_path, model)
    objects = [info.key for info in federation.bucket.list("loop/")]
    measures = client.evaluate(model, ROWS, LOSS)
    assert torch.equal(model.weight, initial)
    assert measures["loss"] == pytest.approx(LOSS(client.final_model().load_into(model)(INPUTS), EVENTS).item())
    assert [info.key for info in federation.bucket.list("loop/")] == objects
    assert b"auc" not in federation.upload()
    assert caplog.text.count("held_out is not measured") == 1


def test_every_evaluation_says_why_its_measures_are_missing(tmp_path, caplog):
    model = nn.Linear(3, 1)
    _, client = finish(tmp_path, model)
    events = EVENTS.clone()
    events[0] = torch.nan
    for _ in range(2):
        caplog.clear()
        assert "loss" not in client.evaluate(model, (INPUTS, events), LOSS)
        assert "drop those without a label" in caplog.text


def test_shared_measures_reach_the_report(tmp_path):
    model = nn.Linear(3, 1)
    federation, _ = finish(tmp_path, model, metrics={"own": 7}, share_metrics=True)
    shared = json.loads(layout.layout_of(federation.upload()).metadata["metrics"])
    assert shared["auc"] == pytest.approx(roc_auc_score(EVENTS, model(INPUTS).detach()))
    assert shared["own"] == 7
    assert "predicted to observed" in fedbucket.open(federation.bucket.url).result.answer


def test_a_script_prints_its_privacy_once_and_a_line_per_round(tmp_path, capsys):
    finish(tmp_path, nn.Linear(3, 1))
    statement, *rounds = [line for line in capsys.readouterr().err.splitlines() if line.startswith("loop: ")]
    assert "ε = 4 (unit: one example, add-or-remove; δ = 1e-05)" in statement
    assert rounds == ["loop: round 1/2: uploaded by north", "loop: round 2/2: uploaded by north"]


def test_a_draft_names_the_next_step(tmp_path, capsys):
    file = fedbucket.new_from_model(tmp_path / "loop", nn.Linear(3, 1), {"north": 40})
    assert "fedbucket emulate" in capsys.readouterr().err
    assert "fedbucket.simulate()" in run("run", file).output
    for path in (file, file.parent, file.parent / "clients/north.toml"):
        with pytest.raises(fedbucket.FedbucketError, match="fedbucket emulate"):
            fedbucket.connect(path)
