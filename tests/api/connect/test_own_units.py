"""A plain model trains on data in their own units: in rehearsals, tasks and scripts."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.protocol import keys
from fedbucket.protocol.added_scaling import list_added_layers
from fedbucket.protocol.weights import layout
from fedbucket.studies.members.membership import find_consortium
from fedbucket.studies.propose.initial_weights import continue_training
from fedbucket.studies.propose.preparation import FromStudy, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest
from tests.support.federations.connected import EXAMPLES, Federation, poll, run_successfully
from tests.support.neural.raw_data import (
    CENTRES,
    SCALES,
    Towers,
    WideAndDeep,
    build_first_model,
    build_linear,
    draw_amounts,
    draw_standard,
)
from tests.support.studies.member_folders import MemberFolders, run

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")]

MEMBERS = ("alder", "cedar", "elm")
QUICK = {"sites": 2, "rounds": 40, "baselines": False, "quiet": True}


def draw_labels(count):
    standard = draw_standard(count)
    return standard, (standard[:, 0] > 0).long()


def measure_r2(model):
    """Return the lower r² of the two targets."""
    inputs, targets = draw_amounts(1000)
    return (1 - (model(inputs) - targets).square().mean(dim=0) / targets.var(dim=0)).min().item()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("loss", "epsilon"), [(nn.MSELoss(), 4), (nn.L1Loss(), 4), (nn.MSELoss(), None)])
def test_a_rehearsal_fits_several_targets(tmp_path, loss, epsilon):
    test = draw_amounts(200)  # with gaps
    rehearsal = fedbucket.simulate(
        build_linear(), draw_amounts(1500), loss, epsilon=epsilon, test=test, out=tmp_path, **QUICK
    )
    loaded = fedbucket.load(tmp_path / "model.safetensors", {"model": build_linear})
    assert measure_r2(rehearsal.model()) > 0.9
    assert measure_r2(loaded) == measure_r2(rehearsal.model())
    report = (tmp_path / "report.html").read_text()
    assert "Centres and scales of the targets" in report
    assert "Standardize" not in report
    assert "40 rounds, 0 bad" in run_successfully("verify", tmp_path)


@pytest.mark.slow
def test_the_baselines_and_personalised_models_get_the_scaling_too():
    rows = {"north": draw_amounts(500), "south": draw_amounts(501)}
    rehearsal = fedbucket.simulate(build_linear(), rows, nn.MSELoss(), test=rows, rounds=30, quiet=True)
    assert not [notice for notice in rehearsal.result.notices if "fail" in str(notice)]
    assert rehearsal.summary["metrics"]["pooled"]["r2"] > 0.98
    assert measure_r2(fedbucket.personalize(rehearsal.model(), rows["north"], nn.MSELoss())) > 0.7


@pytest.mark.slow
@pytest.mark.parametrize("build", [WideAndDeep, lambda: nn.Sequential(nn.Linear(3, 2), nn.Softplus())])
def test_an_output_need_not_be_that_of_one_layer(build):
    options = QUICK | {"rounds": 60, "test": draw_amounts(200), "baselines": True}
    rehearsal = fedbucket.simulate(build(), draw_amounts(3000), nn.MSELoss(), **options)
    assert measure_r2(rehearsal.model()) > 0.8
    assert rehearsal.summary["metrics"]["pooled"]["r2"] > 0.95


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("spread", "is_scaled"), [(0.05, True), (1, False)])
def test_inputs_of_a_usual_size_are_scaled_with_narrow_targets(spread, is_scaled):
    inputs = 0.5 + spread * draw_standard(1500)
    model = fedbucket.simulate(build_linear(), (inputs, inputs[:, 1:]), nn.MSELoss(), **QUICK).model()
    assert hasattr(model[0], "input_scaling") == is_scaled


@pytest.mark.slow
def test_raw_columns_beside_embeddings_are_scaled():
    standard = draw_standard(1500)
    inputs = CENTRES + SCALES * standard, torch.arange(1500) % 30
    labels = (standard.sum(dim=1) > 0).float()
    model = fedbucket.simulate(Towers(), (inputs, labels), functional.binary_cross_entropy_with_logits, **QUICK).model()
    assert ((model(*inputs) > 0) == labels).float().mean() > 0.9
    assert model.head.input_scaling.scale.tolist() == [*[1] * 6, pytest.approx(0.004, rel=0.4)]


def test_batch_norm_of_the_inputs_scales_each_column():
    standard = draw_standard(1500)
    inputs, labels = CENTRES + SCALES * standard, (standard.sum(dim=1) > 0).long()
    model = fedbucket.simulate(nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 2)), (inputs, labels), **QUICK).model()
    assert (model(inputs).argmax(dim=1) == labels).float().mean() > 0.9


def test_scaled_inputs_cost_one_round_and_change_no_model():
    rehearsal = fedbucket.simulate(build_linear(), draw_labels(600), **QUICK)
    assert rehearsal.model().state_dict().keys() == build_linear().state_dict().keys()
    assert min(map(int, rehearsal.summary["clip_norms"])) == 3  # after the first look and the histogram of the norms


@pytest.mark.slow
def test_a_task_is_scaled_and_init_keeps_that(tmp_path):
    functions = {
        "model": build_linear,
        "data": lambda *_: TensorDataset(*draw_amounts(400)),
        "loss": functional.mse_loss,
    }
    functions["metrics"] = lambda output, target: {"mse": functional.mse_loss(output, target)}
    run_successfully("new", tmp_path / "study", "--rounds", 40, "--epsilon", 8)
    first = fedbucket.run(tmp_path / "study", functions, out=tmp_path / "first", baselines=False)
    assert measure_r2(first.model()) > 0.8

    run_successfully("new", tmp_path / "short", "--rounds", 1, "--epsilon", 8)
    init = tmp_path / "first/model.safetensors"
    second = fedbucket.run(tmp_path / "short", functions, out=tmp_path / "second", init=init, baselines=False)
    assert measure_r2(second.model()) > 0.7


@pytest.mark.slow
def test_scripts_are_scaled_in_a_consortium_without_a_named_loss(tmp_path):
    members = MemberFolders(tmp_path, MEMBERS)
    file = fedbucket.new_from_model(tmp_path / "loop", build_linear(), EXAMPLES, rounds=30)
    sizes = [f"--set=client.{client}.examples=600" for client in MEMBERS]
    output = run_successfully("start", file, "--parent", members.bucket.url, "--purpose", "Try it", *sizes)
    assert "cannot scale" not in output
    for client in MEMBERS:
        members.approve(client)
    members.step(2)
    connections = [fedbucket.connect(members.file(client), quiet=True) for client in MEMBERS]
    model = build_linear()
    for _ in range(30):
        for member in connections:
            round_ = poll(member)
            assert round_.train(round_.load_into(model), draw_amounts(600), functional.mse_loss)
        members.step(2)
    final = connections[0].final_model()
    assert measure_r2(final.load_into(model)) > 0.8

    run_successfully("start", "--parent", members.bucket.url, "--from", "loop", "--name", "more", "--continue", "--yes")
    continued = members.bucket.read(str(keys.InitialModel("grove.more")))
    assert layout.layout_of(continued).metadata["phase"] == "first-histogram"  # and not "scales"
    assert layout.load(continued)["0.target_scaling.scale"].tolist() == final.weights["0.target_scaling.scale"].tolist()


def test_submitted_gradients_leave_the_scaling_unused(tmp_path):
    def gradients(weights, batch, _seeds):
        assert weights.keys() == {"weight", "bias"}
        return {"weight": batch[0][:, None], "bias": np.ones((len(batch[0]), 1))}

    fedbucket.new_from_model(tmp_path / "loop", nn.Linear(2, 1), {"north": 200})
    federation = Federation(tmp_path)
    site = federation.connect()
    for _ in range(3):
        assert poll(site).submit_gradients(gradients, (np.ones((200, 2), np.float32),))
        federation.sweep()
    third = layout.layout_of(federation.bucket.read(str(keys.Model("loop", 3))))
    assert list_added_layers(third.tensors)
    assert third.metadata["phase"] == "step"


class Dividing(nn.Sequential):
    def forward(self, inputs):
        return super().forward(inputs / 50_000)


@pytest.mark.parametrize("options", [{"rounds": 2}, {"rounds": 20, "clip_norm": 1}], ids=str)
def test_a_rehearsal_that_cannot_scale_large_inputs_stops(options):
    rows = CENTRES + SCALES * draw_standard(100), torch.arange(100) % 2
    with pytest.raises(fedbucket.RunStopped, match="this study cannot scale them"):
        fedbucket.simulate(build_linear(), rows, **QUICK | options)
    rehearsal = fedbucket.simulate(Dividing(*build_linear()), rows, **QUICK | options)
    assert "cannot scale" not in str(rehearsal.result.notices)


def test_rare_indicators_are_no_large_inputs():
    inputs = torch.cat([CENTRES + SCALES * draw_standard(64), torch.eye(64)], dim=1)
    rehearsal = fedbucket.simulate(
        nn.Linear(67, 2), {"north": (inputs, torch.arange(64) % 2)}, **QUICK | {"sites": None}
    )
    assert "cannot scale" not in str(rehearsal.result.notices)


@pytest.mark.parametrize(("rounds", "is_asked"), [(10, True), (100, False)])
def test_start_asks_if_the_study_cannot_scale(tmp_path, monkeypatch, rounds, is_asked):
    monkeypatch.setattr("fedbucket.ui.cli.study.start.is_interactive", lambda: True)
    file = fedbucket.new_from_model(tmp_path / "loop", build_linear(), {"north": 1000}, rounds=rounds)
    result = run("start", file, "--parent", (tmp_path / "bucket").as_uri())
    assert ("Confirm that every site" in " ".join(result.output.split())) == is_asked
    assert (result.exit_code != 0) == is_asked  # nobody answers


def test_a_study_whose_examples_all_fail_is_no_success(tmp_path):
    fedbucket.new_from_model(tmp_path / "loop", build_linear(), {"north": 200}, rounds=3, self_tuning=True)
    federation = Federation(tmp_path)
    site = federation.connect()
    for _ in range(3):
        poll(site).train(build_linear(), (draw_standard(200), torch.full((200, 2), torch.nan)), functional.mse_loss)
        federation.sweep()
    result = run("status", federation.bucket.url)
    assert result.exit_code == 1
    assert "has learned nothing" in " ".join(result.output.split())


def test_continue_keeps_the_tensors_of_a_study_without_scaling(tmp_path):
    members = MemberFolders(tmp_path, MEMBERS)
    file = fedbucket.new_from_model(tmp_path / "loop", build_linear(), EXAMPLES, rounds=2, self_tuning=True)
    sizes = [f"--set=client.{client}.examples=600" for client in MEMBERS]
    run_successfully("start", file, "--parent", members.bucket.url, "--purpose", "Try it", *sizes)
    for client in MEMBERS:
        members.approve(client)
    members.step(2)
    for _ in range(2):
        for client in MEMBERS:
            poll(fedbucket.connect(members.file(client), quiet=True)).train(build_linear, draw_labels(600))
        members.step(2)

    basis = FromStudy(members.bucket, find_consortium(members.bucket, None), "loop")
    prepared = prepare_study(basis, StudyRequest(name="more", changes={"rounds": 100}))
    metadata = layout.layout_of(prepared.model).metadata
    scaled = layout.dump(build_first_model(build_linear()), dict(metadata))  # as a task would give it
    continued, _ = continue_training(members.bucket, replace(prepared, model=scaled))
    final = layout.load(members.bucket.read(str(keys.Model("grove.loop", 2))))
    np.testing.assert_equal(layout.load(continued.model), final)
    assert "phase" not in layout.layout_of(continued.model).metadata
