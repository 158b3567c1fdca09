"""A site never trains without noise by default, and a script decides from the settings that it has agreed to."""

import json
import math
import tomllib

import pytest
import torch

import fedbucket
from fedbucket.api.connect import connection, selection, waiting
from fedbucket.local.emulators.functions import format_toml
from fedbucket.protocol.errors import ConsentRefused, SettingsError, TaskError
from fedbucket.protocol.settings import FederationSettings, read_client
from tests.support.federations.connected import EXAMPLES, Federation, poll
from tests.support.neural.tasks import study

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")]

MODEL = torch.nn.Linear(2, 2)
ROWS = (torch.ones(300, 2), torch.arange(300) % 2)
FEDAVG = {"epsilon": None, "local_epochs": 1}


def start(folder, edit=lambda text: text, **options):
    fedbucket.new_from_model(folder / "loop", MODEL, EXAMPLES, **options)
    return Federation(folder, edit=edit)


def connect(federation, limit):
    return fedbucket.connect(federation.file(), quiet=True, max_epsilon=limit)


def test_an_agreement_with_a_limit_must_list_none(tmp_path):
    federation = start(tmp_path, lambda text: text.replace('mechanisms = ["none"]', "max_epsilon = 1.0"), **FEDAVG)
    with pytest.raises(ConsentRefused, match="max_epsilon"):
        poll(federation.connect())
    assert "mechanisms" not in tomllib.loads(format_toml(read_client(federation.file())))["agreement"][0]
    federation.file().write_text(federation.file().read_text() + 'mechanisms = ["none"]\n')
    assert poll(federation.connect()).train(MODEL, ROWS)


def test_a_script_limits_epsilon(tmp_path):
    federation = start(tmp_path, epsilon=4)
    with pytest.raises(ConsentRefused, match=r"at most ε = 3\.9"):
        connect(federation, 3.9)
    for invalid in (0, math.nan, math.inf, "4", True):
        with pytest.raises(SettingsError, match="max_epsilon"):
            connect(federation, invalid)
    assert poll(connect(federation, 4)).train(MODEL, ROWS)


def test_the_limit_refuses_no_noise_whatever_another_reading_shows(tmp_path, monkeypatch):
    federation = start(tmp_path, **FEDAVG)
    with pytest.raises(ConsentRefused, match="no differential privacy"):
        connect(federation, 8)
    private = federation.settings.model_copy(update={"privacy": study("example").privacy})
    monkeypatch.setattr(selection, "read_settings", lambda *_: private)
    round_ = poll(connect(federation, 8))
    with pytest.raises(ConsentRefused, match="no differential privacy"):
        round_.train(MODEL, ROWS)
    assert federation.uploads() == []


def test_train_refuses_finished_weights_whatever_another_reading_shows(tmp_path, monkeypatch):
    initial = {name: tensor.numpy() for name, tensor in MODEL.state_dict().items()}
    federation = Federation(tmp_path, "--no-privacy", initial=initial)
    round_ = poll(federation.connect())
    content = json.loads(federation.settings.to_bytes())
    content["train"]["exact_updates"] = "local-epochs"
    swapped = FederationSettings.from_bytes(json.dumps(content).encode(), "swapped")
    for module in (connection, waiting):
        monkeypatch.setattr(module, "read_settings", lambda *_: swapped)
    with pytest.raises(TaskError, match=r"round\.submit"):
        round_.train(MODEL, ROWS)
    with pytest.raises(ConsentRefused, match="settings_sha256"):
        poll(federation.connect())
    assert federation.uploads() == []
