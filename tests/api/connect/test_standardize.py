"""`fedbucket.Standardize`, by itself and in rehearsals, tasks and scripts."""

import math

import numpy as np
import onnxruntime
import pandas as pd
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket import Standardize
from fedbucket.networks.pytorch.scaling.exact_scales import fit_exact_scales
from fedbucket.networks.pytorch.user_task.script_model import to_dataset
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol import keys
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import EXAMPLES, poll, run_successfully
from tests.support.studies.member_folders import MemberFolders

CENTRES = torch.tensor([2010, 50_000, 0.02])
SCALES = torch.tensor([3, 12_000, 0.004])
MEMBERS = ("alder", "cedar", "elm")


def draw_rows(count):
    standard = torch.randn(count, 3, generator=torch.Generator().manual_seed(count))
    inputs = CENTRES + SCALES * standard
    inputs[::20, 0] = math.nan
    return inputs, (standard.sum(dim=1) > 0).long()


def build():
    return nn.Sequential(Standardize(3), nn.Linear(3, 2))


def measure_accuracy(model):
    inputs, labels = draw_rows(1000)
    return (model(inputs).argmax(dim=1) == labels).float().mean().item()


def test_it_scales_limits_and_fills_gaps():
    layer = Standardize(4, centre=10, scale=[2, 2, 2, 0.5])
    output = layer(torch.tensor([[14, math.nan, -math.inf, 99]], dtype=torch.float64))
    assert output.tolist() == [[2, 0, -6, 6]]
    assert output.dtype == torch.float32


def test_channels_lie_on_their_own_axis():
    output = Standardize(2, dim=1, centre=[100, 200], scale=50)(torch.full((1, 2, 3, 2), 150, dtype=torch.uint8))
    assert output.mean(dim=(0, 2, 3)).tolist() == [1, -1]


@pytest.mark.parametrize(
    "options",
    [{"dim": 0}, {"centre": 1}, {"centre": 0, "scale": 0}, {"centre": [1, 2], "scale": 1}, {"scale": {"age": 1}}],
)
def test_invalid_arguments_are_refused(options):
    with pytest.raises(ValueError, match=r"Standardize: .*expected"):
        Standardize(3, **options)


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_onnx_keeps_the_layer(tmp_path):
    layer = Standardize(3, centre=CENTRES, scale=SCALES / 5)
    inputs, _ = draw_rows(30)
    torch.onnx.export(layer, (inputs,), tmp_path / "model.onnx", input_names=["x"], dynamo=False)
    (output,) = onnxruntime.InferenceSession(tmp_path / "model.onnx").run(None, {"x": inputs.numpy()})
    np.testing.assert_allclose(output, layer(inputs).numpy(), rtol=1e-5)


def test_a_baseline_fits_all_but_the_public_columns():
    layer = Standardize(3, centre={1: 5}, scale={1: 7})
    inputs, labels = draw_rows(100)
    inputs[:, 2] = 0.1
    fit_exact_scales(task_of({"model": build, "data": print}, version=""), layer, TensorDataset(inputs, labels), "cpu")
    years = inputs[:, 0].double().numpy()
    assert layer.centre.tolist() == pytest.approx([np.nanmean(years), 5, 0.1])
    assert layer.scale.tolist() == pytest.approx([np.nanstd(years), 7, 1])


@pytest.mark.parametrize(
    "options", [{"clip_norm": 1}, {"rounds": 10}, {"self_tuning": False}, {"rounds": 5, "self_tuning": True}]
)
def test_a_method_that_cannot_fit_it_needs_public_values(tmp_path, options):
    with pytest.raises(UnsupportedModel, match="cannot fit"):
        fedbucket.new_from_model(tmp_path / "study", build, EXAMPLES, **options)
    public = nn.Sequential(Standardize(3, centre=CENTRES, scale=SCALES), nn.Linear(3, 2))
    assert fedbucket.new_from_model(tmp_path / "study", public, EXAMPLES, **options).exists()


def test_an_unfitted_layer_warns_once_outside_a_study(caplog):
    inputs, _ = draw_rows(5)
    Standardize(3, centre=0, scale=1)(inputs)
    assert not caplog.records
    model = build()
    model(inputs)
    model(inputs)
    assert caplog.text.count("has not been fitted") == 1


def test_a_late_layer_leaves_no_study(tmp_path):
    with pytest.raises(UnsupportedModel, match="follows a trained layer"):
        fedbucket.new_from_model(tmp_path / "study", nn.Sequential(nn.Linear(3, 3), build()), EXAMPLES)


def test_gaps_in_nullable_columns_become_nan():
    frame = pd.DataFrame({"age": pd.array([40, None], dtype="Int64"), "dose": [0.5, 1.0]})
    inputs, _ = to_dataset((frame, frame[["dose"]]), "train").tensors
    np.testing.assert_array_equal(inputs.numpy(), [[40, 0.5], [math.nan, 1]])


class Reversed(nn.Sequential):
    def forward(self, inputs):
        return self[0](self[1](inputs))


class Forgetful(nn.Sequential):
    def forward(self, inputs):
        return self[1](inputs.nan_to_num())


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("model", "message"),
    [
        (nn.Sequential(Standardize(3), build()), "one Standardize"),
        (Reversed(build(), nn.Linear(3, 3)), "follows a trained layer"),
        (Forgetful(*build()), "never calls"),
        (nn.Sequential(Standardize(1), nn.Linear(3, 2)), "expected 1 features"),
    ],
)
def test_a_misplaced_layer_is_refused(model, message):
    with pytest.raises(fedbucket.FedbucketError, match=message):
        fedbucket.simulate(model, draw_rows(300), sites=3, quiet=True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize("options", [{"sampling_probability": 0.5}, {"epsilon": None}], ids=str)
def test_a_rehearsal_learns_from_raw_inputs(tmp_path, caplog, options):
    options |= {"sites": 3, "rounds": 20, "test": draw_rows(200), "baselines": False, "quiet": True}
    run = fedbucket.simulate(build(), draw_rows(1200), out=tmp_path / "run", **options)
    loaded = fedbucket.load(run.export(tmp_path / "model.safetensors"), {"model": build})
    assert measure_accuracy(loaded) > 0.9
    assert loaded[0].scale.tolist() == pytest.approx(SCALES.tolist(), rel=0.4)
    assert "beyond ±5" not in caplog.text
    assert "NaN" not in caplog.text
    assert "has not been fitted" not in caplog.text
    assert "Centres and scales of the inputs" in (tmp_path / "run/report.html").read_text()
    assert "20 rounds, 0 bad" in run_successfully("verify", tmp_path / "run")


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize("options", [("--no-secure-aggregation",), ("--secure-aggregation",)])
def test_a_task_without_privacy_fits_it_and_names_an_empty_column(tmp_path, options):
    def data(source, split):
        inputs, labels = draw_rows(100)
        return TensorDataset(torch.cat([inputs, torch.full((100, 1), math.nan)], dim=1), labels)

    def model():
        return nn.Sequential(Standardize(4, centre={1: 48_000}, scale={1: 10_000}), nn.Linear(4, 2))

    run_successfully("new", tmp_path / "study", "--rounds", 8, "--no-privacy", *options)
    run = fedbucket.run(tmp_path / "study", {"model": model, "data": data}, out=tmp_path / "run", baselines=False)
    assert run.model()[0].centre.tolist() == [pytest.approx(2010, abs=1), 48_000, pytest.approx(0.02, rel=0.1), 0]
    (warning,) = [notice for notice in run.result.notices if notice.code == "unknown-scales"]
    assert warning.sentence.endswith(": 3.")


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_inherited_scales_are_not_called_noised(tmp_path):
    options = {"sites": 3, "baselines": False, "quiet": True}
    exact = fedbucket.simulate(build(), draw_rows(300), epsilon=None, local_epochs=1, rounds=8, **options)
    private = fedbucket.simulate(exact.model(), draw_rows(300), rounds=1, out=tmp_path, **options)
    assert "exact histograms" in exact.result.methods
    assert "scales were kept from the initial model" in private.result.methods
    assert "noised releases" not in (tmp_path / "report.html").read_text()


def propose(folder, members):
    file = fedbucket.new_from_model(folder / "loop", build, EXAMPLES, rounds=12, self_tuning=True)
    sizes = [f"--set=client.{client}.examples=400" for client in MEMBERS]
    run_successfully("start", file, "--parent", members.bucket.url, "--purpose", "Try it", "--yes", *sizes)


@pytest.mark.slow
@pytest.mark.lengthy
def test_scripts_fit_it_in_a_consortium_and_a_continued_study_keeps_it(tmp_path):
    members = MemberFolders(tmp_path, MEMBERS)
    propose(tmp_path, members)
    for client in MEMBERS:
        members.approve(client)
    members.step(2)
    connections = [fedbucket.connect(members.file(client), quiet=True) for client in MEMBERS]
    with pytest.raises(UnsupportedModel, match=r"round\.train"):
        poll(fedbucket.connect(members.file("alder"), quiet=True)).submit_gradients(print, draw_rows(400))
    for _ in range(12):
        for member in connections:
            assert poll(member).train(build, draw_rows(400))
        members.step(2)
    model = connections[0].final_model().load_into(build())
    assert measure_accuracy(model) > 0.85

    run_successfully("start", "--parent", members.bucket.url, "--from", "loop", "--name", "more", "--continue", "--yes")
    continued = members.bucket.read(str(keys.InitialModel("grove.more")))
    assert "phase" not in layout.layout_of(continued).metadata
    assert layout.load(continued)["0.scale"].tolist() == model[0].scale.tolist()
