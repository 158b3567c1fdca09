"""`start --from --continue`, and what `start` and the review say about a study's initial weights."""

import shutil
from contextlib import chdir
from pathlib import Path

import numpy as np
import pytest

import fedbucket
from fedbucket.protocol import keys
from fedbucket.protocol.weights import layout
from tests.support.studies.named_tables import Network, write_table

pytestmark = pytest.mark.lengthy


@pytest.fixture
def network(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return Network()


def start(network, options, status=0):
    return network.run(f"start --parent {network.url} --yes {options}", status)


def train_task(network):
    network.run("new net --template sklearn --sites 2 --no-privacy")
    Path("tasks").mkdir()
    shutil.copy("net/task.py", "tasks")
    shutil.copy("net/data/hospital-a.csv", "first.csv")
    assert "task's own" in start(network, "net/federation.toml --purpose Try --task net/task.py --set rounds=1")
    assert "has not finished" in start(network, "--from net --name early --continue", status=1)
    network.approve("net")
    network.step(3)


def train_script(network):
    np.savez("initial.npz", coef=np.zeros(3, np.float32))
    np.savez("trained.npz", coef=np.full(3, 0.1, np.float32))
    network.run("new net --weights initial.npz --client hill=600 --no-privacy")
    assert "coordinator's file" in start(network, "net/federation.toml --purpose Try --set rounds=1")
    network.approve("net")
    network.step()
    network.run("client fetch client.toml --study net --out fetched.safetensors")
    network.run("client submit client.toml trained.npz --study net")
    network.step(2)


@pytest.mark.parametrize("train", [train_task, train_script])
def test_only_continue_takes_the_final_weights(network, train):
    train(network)
    final = layout.load(network.bucket.read(str(keys.Model("one.net", 1))))

    assert "--continue" in start(network, "--from net --name again")
    assert network.review("again")["origin"] == {"source": "initial", "study": "one.net"}
    restarted = network.bucket.read(str(keys.InitialModel("one.again")))
    assert not np.array_equal(layout.load(restarted)["coef"], final["coef"])

    assert "from the final model of one.net" in start(network, "--from net --name longer --continue")
    assert "from the final model of one.net" in network.approve("longer")
    continued = network.bucket.read(str(keys.InitialModel("one.longer")))
    np.testing.assert_array_equal(layout.load(continued)["coef"], final["coef"])
    assert layout.layout_of(continued).metadata == {**layout.layout_of(restarted).metadata, "federation": "one.longer"}
    assert "from the final model of one.net" in start(network, "--from longer --name third")


def test_weights_of_a_former_member_get_a_warning(network):
    train_script(network)
    warning = "trained on the data of hill, which this study leaves out"
    assert warning not in start(network, "--from net --name same --continue")
    fedbucket.connect("client.toml", "net").final_model().save("saved.safetensors")
    Path("vale").mkdir()
    with chdir("vale"):
        write_table("rows.csv", 500)
        network.run("join ../one.invitation.json --id vale --data rows.csv --budget 20")
    network.run(f"admit vale/vale.card.json --remove hill --yes --parent {network.url}")

    assert warning in start(network, "--from net --name longer --continue")
    assert warning in start(network, "--from longer --name inherited")
    loaded = start(network, "net/federation.toml --purpose Try --name loaded --init saved.safetensors")
    assert warning in loaded
    assert "without --continue or --init" in loaded
    assert warning not in start(network, "--from net --name fresh")


def test_continue_needs_trained_weights(network):
    network.start("counts")
    assert "fitted from sums" in start(network, "--from counts --name more --continue", status=1)
    assert "--from" in start(network, "draft.toml --purpose Try --continue", status=2)


def test_the_report_of_a_continued_study_qualifies_its_epsilon(network, caplog):
    train_script(network)
    privacy = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 1, "delta": 1e-5, "clip_norm": 1}
    changes = " ".join(f"--set privacy.{name}={value}" for name, value in privacy.items())
    assert "no guarantee" in start(network, f"--from net --name private --continue {changes}")
    review = " ".join(network.run("approve client.toml --study private --show").split())
    assert "Not covered by ε: what the initial weights had learned" in review
    assert "model has no guarantee" in " ".join(network.approve("private").split())
    network.step()
    round_ = next(fedbucket.connect("client.toml", "private").rounds(timeout=0))
    round_.submit_gradients(lambda _, batch, seeds: {"coef": batch[0]}, (np.ones((400, 3)),))
    network.step(2)
    for place in (network.url, "client.toml"):
        assert "from the model of one.net" in repr(fedbucket.open(place, "one.private").result)
        result = fedbucket.open(place, "one.private").result
        assert "no guarantee" in result.privacy
        assert "one.net had no differential privacy" in result.methods
        assert "rounds only" in network.run(f"status {place} --study private")
    caplog.clear()
    fedbucket.connect("client.toml", "private").final_model()
    assert "one.net had no differential privacy" in caplog.text
    assert "no guarantee" in start(network, "--from private --name third --continue")
    assert "void the model's privacy guarantee" in network.run("studies client.toml")

    fedbucket.connect("client.toml", "net").final_model().save("saved.safetensors")
    options = f"net/federation.toml --purpose Try --name loaded --init saved.safetensors {changes}"
    assert "one.net had no differential privacy" in start(network, options)
    assert "one.net had no differential privacy" in " ".join(network.approve("loaded").split())
