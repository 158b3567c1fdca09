"""`private_score` in rehearsals, scripts, tasks and consortiums."""

import json
import re
import runpy

import numpy as np
import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch import nn

import fedbucket
from fedbucket.protocol import keys
from fedbucket.protocol.clipping import STATISTICS
from fedbucket.protocol.errors import SettingsError, UnsupportedModel
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import EXAMPLES, Federation, poll, run_successfully
from tests.support.studies.member_folders import MemberFolders, run

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")]

SHORT = {"rounds": 7, "self_tuning": True, "private_score": True}
MEMBERS = ("alder", "cedar", "elm")


def draw_rows(count, classes=3):
    inputs = torch.randn(count, 3, generator=torch.Generator().manual_seed(count))
    return inputs, inputs[:, :classes].argmax(dim=1)


def build():
    return nn.Linear(3, 3)


def confidence(output, target):
    return output.softmax(dim=1).gather(1, target[:, None]).mean()


def start(folder, **options):
    fedbucket.new_from_model(folder / "loop", build, EXAMPLES, secure_aggregation=False, **SHORT, **options)
    return Federation(folder)


@pytest.mark.slow
def test_a_rehearsal_with_sampling_leads_with_the_auc(tmp_path, capsys):
    inputs, labels = test = draw_rows(700, classes=2)
    model = nn.Sequential(fedbucket.Standardize(3), nn.Linear(3, 2))
    options = SHORT | {"rounds": 16, "sampling_probability": 0.5, "baselines": False, "out": tmp_path / "run"}
    result = fedbucket.simulate(model, draw_rows(900, classes=2), sites=3, test=test, **options)
    truth = roc_auc_score(labels, result.model()(inputs).detach().softmax(dim=1)[:, 1])
    score = result.summary["private_score"]
    assert score["metrics"]["auc"]["value"] == pytest.approx(truth, abs=0.2)
    assert score["rows"] == pytest.approx(700, abs=150)
    assert result.result.answer.startswith("The final model scores AUC")
    assert "pooled over the sites that passed any" in result.result.answer
    assert "The final model scores AUC" in capsys.readouterr().err
    assert "Private score on about" in (tmp_path / "run/report.html").read_text()
    assert run_successfully("status", tmp_path / "run").startswith("The final model scores AUC")
    assert "16 rounds, 0 bad" in run_successfully("verify", tmp_path / "run")


@pytest.mark.slow
def test_scripts_send_no_exact_metric_and_take_no_step(tmp_path, capsys, caplog):
    federation = start(tmp_path)
    with pytest.raises(UnsupportedModel, match="at most 300 held-out"):
        poll(federation.connect()).train(build, draw_rows(300), held_out=draw_rows(301))
    assert federation.count_charges() == 0

    def gradients(weights, batch, seeds):
        return {name: np.zeros((len(seeds), *array.shape)) for name, array in weights.items()}

    def answer(client, round_):
        rows = draw_rows(EXAMPLES[client])
        if client == "west" and round_.number >= 3:
            round_.submit_gradients(gradients, rows)
        elif client == "north":
            round_.train(build, rows, held_out=draw_rows(301 if round_.number >= 3 else 300))
        else:
            round_.train(build, rows, held_out=draw_rows(0))

    for _ in range(7):
        federation.answer_round(answer)
    assert federation.count_charges() == 7
    assert not np.array_equal(federation.model(2)["weight"], federation.model(3)["weight"])
    np.testing.assert_array_equal(federation.model(3)["weight"], federation.model(7)["weight"])
    assert not any("metrics" in layout.layout_of(federation.upload(number)).metadata for number in range(7))
    assert "south: there are no held-out examples" in caplog.text

    final = fedbucket.connect(federation.file()).final_model()
    inputs, labels = draw_rows(301)
    truth = (final.load_into(build())(inputs).argmax(dim=1) == labels).float().mean().item()
    assert final.score["accuracy"].value == pytest.approx(truth, abs=0.08)
    assert "The final model scores accuracy" in "".join(capsys.readouterr())
    noise = EXAMPLES["west"] * layout.load(federation.bucket.read(str(keys.Answer("loop", "west", 6))))[STATISTICS]
    recorded = json.loads(layout.layout_of(final.content).metadata["score"])["rounds"][-1]
    assert noise.std() * 3**0.5 == pytest.approx(recorded["noise_sd"], rel=0.35)


def test_status_and_report_name_the_site_that_the_score_lacks(tmp_path):
    fedbucket.new_from_model(tmp_path / "loop", build, EXAMPLES, secure_aggregation=False, **SHORT)
    federation = Federation(tmp_path, edit=lambda text: re.sub(r"quorum = \d", "quorum = 2", text))
    missed = {"south": [0, 1], "west": [4, 5, 6]}  # rounds 3 to 6 score the model

    def answer(client, round_):
        if round_.number in missed.get(client, ()):
            federation.bucket.create(str(keys.Answer("loop", client, round_.number)), b"not an update")
        else:
            round_.train(build, draw_rows(EXAMPLES[client]), held_out=draw_rows(100))

    for _ in range(7):
        federation.answer_round(answer)
    warning = "only 2 of the 3 sites: west is missing from 3 of 4 scoring rounds."
    assert warning in run_successfully("status", "--parent", federation.bucket.url)
    run_successfully("report", "--parent", federation.bucket.url, "--out", tmp_path / "report.html")
    assert warning in (tmp_path / "report.html").read_text()


def test_a_stopped_study_has_no_score(tmp_path, caplog):
    federation = start(tmp_path)
    for _ in range(2):
        federation.answer_round(lambda client, round_: round_.train(build, draw_rows(EXAMPLES[client])))
    run_successfully("stop", "--yes", "--parent", federation.bucket.url)
    federation.sweep()
    assert federation.connect().final_model().score == {}
    assert "has no score: the study ended before" in caplog.text
    assert "has no score: the study ended before" in run("status", federation.file()).output


@pytest.mark.slow
def test_a_task_is_scored_on_its_held_out_rows(tmp_path):
    options = ("--epsilon", 8, "--rounds", 20, "--no-secure-aggregation", "--private-score", "--score", "constant")
    assert "rounds measure constant" in run_successfully("new", tmp_path / "study", *options)
    functions = runpy.run_path(tmp_path / "study/task.py")
    tasks = {"model": functions["model"], "data": functions["data"], "scores": lambda *_: {"constant": 0.75}}
    result = fedbucket.run(tmp_path / "study", tasks, out=tmp_path / "run", baselines=False)
    assert result.summary["private_score"]["metrics"]["constant"]["value"] == pytest.approx(0.75, abs=0.15)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"private_score": True, "clip_norm": 1}, "fixed clip_norm"),
        ({"private_score": True, "rounds": 10}, "rounds = 10"),
        ({"private_score": True, "epsilon": None}, "has no ε"),
        (SHORT | {"rounds": 5}, "at least 6"),
        (SHORT | {"scores": ["dice", "dice"]}, "each once"),
        (SHORT | {"scores": confidence}, "expected names"),
        ({"scores": ["dice"]}, "needs private_score"),
    ],
)
def test_conflicting_options_are_refused(tmp_path, options, message):
    with pytest.raises(SettingsError, match=message):
        fedbucket.new_from_model(tmp_path / "study", build, EXAMPLES, **options)


def test_it_is_off_by_default_and_the_summary_names_it(tmp_path, capsys):
    file = fedbucket.new_from_model(tmp_path / "study", build, EXAMPLES)
    assert b"score" not in read_federation(file).published
    assert "private_score=True" in capsys.readouterr().err


def propose(folder, members):
    file = fedbucket.new_from_model(folder / "loop", build, EXAMPLES, scores=["confidence"], **SHORT)
    sizes = [f"--set=client.{client}.examples=100" for client in MEMBERS]
    return run("start", file, "--parent", members.bucket.url, "--purpose", "Try it", "--yes", *sizes)


@pytest.mark.slow
def test_a_consortium_reviews_its_scores_and_a_continued_study_starts_without_them(tmp_path):
    members = MemberFolders(tmp_path, MEMBERS)
    propose(tmp_path, members)
    for client in MEMBERS:
        assert "on held-out examples" in " ".join(members.approve(client).output.split())
    members.step(2)
    connections = [fedbucket.connect(members.file(client), quiet=True) for client in MEMBERS]
    inputs, labels = held_out = draw_rows(80)
    for _ in range(7):
        for member in connections:
            poll(member).train(build, draw_rows(100), held_out=held_out, scores={"confidence": confidence})
        members.step(2)
    final = connections[0].final_model()
    truth = confidence(final.load_into(build())(inputs), labels).item()
    assert final.score["confidence"].value == pytest.approx(truth, abs=0.08)

    run_successfully("start", "--parent", members.bucket.url, "--from", "loop", "--name", "more", "--continue", "--yes")
    assert "score" not in layout.layout_of(members.bucket.read(str(keys.InitialModel("grove.more")))).metadata


@pytest.mark.parametrize("first_round", [0, 4], ids=["training", "scoring"])
def test_scores_are_checked_before_the_first_charge_for_any_length(tmp_path, first_round):
    federation = start(tmp_path, scores={"confidence": confidence})
    key = str(keys.Model("loop", 0))
    content = federation.bucket.read(key)
    metadata = {**layout.layout_of(content).metadata, "round": str(first_round)}
    federation.bucket.remove(key)
    federation.bucket.create(key, layout.dump(layout.load(content), metadata))
    for count in (0, 1):
        with pytest.raises(UnsupportedModel, match="agreed on the scores"):
            poll(federation.connect()).train(build, draw_rows(300), held_out=draw_rows(count))
    assert federation.count_charges() == 0
