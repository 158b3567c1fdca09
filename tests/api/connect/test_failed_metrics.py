"""One held-out example does not stop a private round that shares metrics."""

import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.protocol.errors import TaskError
from tests.support.federations.connected import Federation, poll

pytestmark = pytest.mark.lengthy

INPUTS = torch.eye(3)
LABELS = torch.arange(3)
INVALID = (INPUTS, torch.tensor([0, 9, 2]))


def answer(folder, held_out, **options):
    model = nn.Linear(3, 3)
    fedbucket.new_from_model(folder / "loop", model, {"north": 3}, rounds=2, share_metrics=True, **options)
    federation = Federation(folder)
    poll(fedbucket.connect(federation.file())).train(model, (INPUTS, LABELS), held_out=held_out)
    return federation.upload()


def test_an_invalid_label_withholds_only_the_metrics(tmp_path, caplog):
    assert b"accuracy" not in answer(tmp_path, INVALID)
    assert "sent without metrics" in caplog.text
    assert "Target 9" in caplog.text


def test_a_study_without_noise_stops(tmp_path):
    with pytest.raises(TaskError, match="Target 9"):
        answer(tmp_path, INVALID, epsilon=None, local_epochs=1)


def test_a_wrong_argument_is_refused(tmp_path):
    with pytest.raises(TaskError, match="held_out"):
        answer(tmp_path, (INPUTS, LABELS[:2]))
