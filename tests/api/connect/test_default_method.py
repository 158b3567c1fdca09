"""Which new studies tune themselves, which embeddings are shrunk, and what a script is told about the fit."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import fedbucket
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.errors import PrivacyError, SettingsError
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.settings.reading import read_changed_federation
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import EXAMPLES, poll, run_successfully
from tests.support.federations.tuned import tuned_settings
from tests.support.neural.linear import CALLS, answer, draw_rows
from tests.support.studies.member_folders import MemberFolders

TRAINED = torch.randn(50, 4, generator=torch.Generator().manual_seed(1))


def create(folder, model=None, **options):
    return fedbucket.new_from_model(folder / "loop", model or nn.Linear(3, 1, bias=False), EXAMPLES, **options)


@pytest.mark.parametrize(
    ("outputs", "options", "is_tuned", "warns"),
    [
        (1, {}, True, False),
        (1, {"rounds": 20}, True, False),
        (1, {"rounds": 19}, False, True),
        (1, {"clip_norm": 1.0}, False, True),
        (2, {"loss": nn.CrossEntropyLoss()}, True, False),
        (1, {"rounds": 19, "self_tuning": True}, True, False),
        (1, {"self_tuning": False}, False, True),
        (3, {"loss": nn.CrossEntropyLoss()}, True, False),
        (3, {"loss": functional.cross_entropy, "self_tuning": False}, False, False),
        (3, {"loss": nn.BCEWithLogitsLoss()}, True, False),
        (3, {}, True, False),
    ],
)
def test_the_model_and_the_options_decide(tmp_path, capsys, outputs, options, is_tuned, warns):
    model = nn.ModuleDict({"head": nn.Linear(8, outputs), "body": nn.Linear(4, 8)})
    assert read_federation(create(tmp_path, model, **options)).is_self_tuning == is_tuned
    output = capsys.readouterr().err
    assert ("far too low" in output) == warns
    assert ("note: This classifier has a fixed clip norm" in output) == (not is_tuned and not warns)


@pytest.mark.parametrize(
    ("options", "is_tuned"), [((), True), (("--template", "text"), True), (("--mechanism", "dp-sgd"), False)]
)
def test_a_task_follows_the_same_rule(tmp_path, options, is_tuned):
    run_successfully("new", tmp_path / "study", "--epsilon", 4, *options)
    assert read_federation(tmp_path / "study/federation.toml").is_self_tuning == is_tuned


@pytest.mark.parametrize(
    ("classes", "options", "is_tuned"), [(2, (), True), (3, (), True), (2, ("--no-privacy",), False)]
)
def test_a_pytorch_table_model_follows_the_same_rule(tmp_path, classes, options, is_tuned):
    table = tmp_path / "north.csv"
    table.write_text("dose,outcome\n" + "".join(f"{row % 37},{'abc'[row % classes]}\n" for row in range(300)))
    run_successfully("new", tmp_path / "study", "--from", table, "--target", "outcome", "--model", "mlp", *options)
    file = tmp_path / "study/federation.toml"
    assert read_federation(file).is_self_tuning == is_tuned
    assert read_federation(file, {"strategy.momentum": 0.5}).strategy.name == "fedavgm"


def test_an_unsafe_clip_norm_leaves_no_study(tmp_path):
    with pytest.raises(PrivacyError, match="1e-30"):
        create(tmp_path, clip_norm=1e-200)
    assert not (tmp_path / "loop").exists()


@pytest.mark.parametrize(
    "change",
    [
        {"privacy.clip_norm": 0.5},
        {"privacy.debias": "none"},
        {"strategy.weights": "uniform"},
        {"strategy.name": "fedyogi"},
        {"rounds": 1},
    ],
    ids=str,
)
def test_a_conflicting_change_turns_tuning_off_unless_it_is_demanded(tmp_path, change):
    file = create(tmp_path, secure_aggregation=False)
    settings, (notice,) = read_changed_federation(file, change)
    assert not settings.is_self_tuning
    assert "Self-tuning is off" in notice.line
    with pytest.raises(SettingsError, match="self_tuning = false"):
        read_changed_federation(file, change | {"strategy.self_tuning": True})


def test_self_tuning_excludes_a_clip_norm(tmp_path):
    with pytest.raises(SettingsError, match="self_tuning=False"):
        create(tmp_path, self_tuning=True, clip_norm=1.0)


def embed(table):
    return nn.Sequential(nn.Embedding.from_pretrained(table.clone(), freeze=False), nn.Linear(4, 1))


def build_fresh():
    return nn.Sequential(nn.Embedding(50, 4, padding_idx=0), nn.Linear(4, 1))


@pytest.mark.parametrize(
    ("model", "is_shrunk"),
    [
        pytest.param(build_fresh, True, id="built"),
        pytest.param(embed(TRAINED), False, id="given"),
        pytest.param(lambda: embed(TRAINED), False, id="loaded"),
        pytest.param(lambda: embed(torch.cat([TRAINED, torch.randn(200, 4)])), False, id="extended"),
        pytest.param(lambda: embed(TRAINED + 0.1 * torch.randn(50, 4)), False, id="perturbed"),
    ],
)
def test_only_a_fresh_embedding_is_shrunk(tmp_path, capsys, model, is_shrunk):
    weights = layout.load(create(tmp_path, model).with_name("initial.safetensors").read_bytes())
    assert weights["0.weight"].std() == pytest.approx(0.02 if is_shrunk else 1, rel=0.2)
    assert ("get_parameter('0.weight')" in capsys.readouterr().err) != is_shrunk


def test_a_tasks_given_weights_and_a_fixed_study_are_not_shrunk():
    task = task_of({"model": build_fresh, "data": lambda *_: None}, version="")
    weights = layout.load(initial_model(task, tuned_settings(strategy={"self_tuning": False})))
    assert weights["0.weight"].std() > 0.8
    continued = layout.load(initial_model(task, tuned_settings(), given=weights))
    np.testing.assert_array_equal(continued["0.weight"], weights["0.weight"])


@pytest.mark.lengthy
def test_scripts_in_a_consortium_are_warned_of_a_poor_fit(tmp_path, caplog):
    clients = ("alder", "cedar", "elm")
    members = MemberFolders(tmp_path, clients)
    start = [
        "start",
        create(tmp_path),
        "--parent",
        members.bucket.url,
        "--purpose",
        "Try it",
        "--yes",
        "--set=rounds=6",
    ]
    start += [f"--set=client.{client}.examples=400" for client in clients]
    run_successfully(*start, "--set=strategy.self_tuning=true")
    for client in clients:
        members.approve(client)
    members.step(2)
    inputs, targets = draw_rows(400)
    connections = [fedbucket.connect(members.file(client), quiet=True) for client in clients]
    for _ in range(6):
        for member, call in zip(connections, [*CALLS, "train"], strict=True):
            assert answer(poll(member), call, (inputs, 50_000 * targets))
        members.step(2)
    final = connections[0].final_model()
    nn.Linear(3, 1, bias=False).load_state_dict(final.state_dict())
    assert float(layout.layout_of(final.content).metadata["clip_norm"]) > 50_000
    assert "had not converged" in caplog.text
    assert "6 rounds, 0 bad" in run_successfully("verify", members.bucket.url)

    assert "Self-tuning is off" in run_successfully(*start, "--name", "short")
    assert not read_settings(members.bucket, "grove.short").is_self_tuning
