"""Every call of a private study reads the same numbers from a frame with text."""

from math import nan

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.api.connect.gradients import take_step
from fedbucket.client.privacy.noise import system_uniforms
from tests.support.federations.connected import EXAMPLES, Federation, poll
from tests.support.federations.one_site import PrivateSite

pytestmark = pytest.mark.lengthy

ROW = np.arange(100)
FRAME = pd.DataFrame({"dose": np.where(ROW == 7, nan, ROW / 100), "smoker": ROW % 2 == 0})
LABELS = pd.Series(ROW % 4 == 0, name="died").astype(int)
AS_TEXT = FRAME.astype(object).fillna("unknown").astype(str), LABELS.astype(str)
WORDS = FRAME, LABELS.map({0: "no", 1: "yes"})
MODEL = nn.Sequential(fedbucket.Standardize(2, centre=0.5, scale=0.5), nn.Linear(2, 2))


def start(folder, **options):
    fedbucket.new_from_model(folder / "loop", MODEL, dict.fromkeys(EXAMPLES, 100), rounds=1, **options)
    return Federation(folder)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_check_evaluate_and_personalize_read_the_same_numbers(tmp_path, capsys, caplog):
    federation = start(tmp_path)
    client = federation.connect()
    summaries = []
    for data in [(FRAME, LABELS), AS_TEXT]:
        capsys.readouterr()
        client.check(MODEL, data)
        summaries.append(capsys.readouterr().out)
    assert summaries[0] == summaries[1]
    assert "not numbers: 'dose' (1 of 100 rows)" in caplog.text

    federation.answer_round(lambda _, round_: round_.train(MODEL, AS_TEXT))
    assert client.evaluate(MODEL, AS_TEXT) == client.evaluate(MODEL, (FRAME, LABELS))
    own, from_text = (fedbucket.personalize(MODEL, data) for data in [(FRAME, LABELS), AS_TEXT])
    assert torch.equal(own[1].weight, from_text[1].weight)


def test_evaluate_explains_the_number_of_a_missing_label(tmp_path):
    federation = start(tmp_path)
    federation.answer_round(lambda _, round_: round_.train(MODEL, (FRAME, LABELS)))
    with pytest.raises(fedbucket.TaskError, match="stands for a missing or invalid label"):
        federation.connect().evaluate(MODEL, (FRAME, LABELS.where(ROW != 3)))


def test_labels_of_words_are_refused_before_a_round_and_warned_of_in_it(tmp_path, caplog):
    client = start(tmp_path).connect()
    with pytest.raises(fedbucket.TaskError, match="only text in 'died'"):
        client.check(MODEL, WORDS)
    with pytest.raises(fedbucket.TaskError, match="only text in 'died'"):
        fedbucket.simulate(MODEL, WORDS, sites=2)
    round_ = poll(client)
    caplog.clear()
    assert round_.train(MODEL, WORDS)
    assert "No value is a number in 'died'" in caplog.messages[0]
    assert "fedbucket stop" in caplog.messages[0]


def test_a_study_without_noise_refuses_other_text(tmp_path):
    round_ = poll(start(tmp_path, epsilon=None).connect())
    with pytest.raises(fedbucket.TaskError, match="not numbers: 'dose'"):
        round_.train(MODEL, AS_TEXT)


def test_a_missing_column_names_the_recipe(tmp_path, caplog):
    assert poll(start(tmp_path, columns=["dose", "ward_1"]).connect()).train(MODEL, (FRAME, LABELS))
    (warning,) = [message for message in caplog.messages if "'ward_1'" in message]
    assert "ε may not hold" in warning
    assert "Read a file without guessing" in warning


@pytest.mark.parametrize("odd", [None, "unknown", 0.5])
def test_one_cell_changes_no_other_example_of_a_gradient_function(tmp_path, odd):
    site = PrivateSite(tmp_path, {"table": np.zeros((2, 2), np.float32)}, 101)

    def gradients(_weights, batch, _seeds):
        inputs, labels = batch
        return {"table": np.eye(2)[labels][:, :, None] * inputs[:, None, :]}

    def update(frame, labels):
        return site.flatten(take_step(site.assignment, gradients, (frame, labels), None, 16, system_uniforms))

    without_row = update(FRAME, LABELS)
    with_row = update(pd.DataFrame([*FRAME.to_numpy(), [odd, odd]]), pd.Series([*LABELS, odd]))
    assert np.linalg.norm(without_row) > 10
    np.testing.assert_allclose(with_row, without_row, atol=1e-5)
