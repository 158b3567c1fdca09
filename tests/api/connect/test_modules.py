"""A script trains PyTorch and Keras models with `Round.train`, in a study created by `fedbucket.new_from_model`.

`Federation(tmp_path)` starts the study in the folder tmp_path/loop. `start` first creates a study from a weight file,
which does not say which tensors are trained. EXAMPLES has the row counts of the three sites.
"""

import copy

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.protocol.errors import FedbucketError, TaskError
from tests.support.federations.connected import EXAMPLES, Federation, create, poll
from tests.support.neural.linear import PROTECTED, compute_step, start

pytestmark = pytest.mark.lengthy


def build(kind):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
    if kind == "batch norm":
        model[1] = nn.BatchNorm1d(4)
    elif kind == "frozen base":
        model[0].requires_grad_(requires_grad=False)
    elif kind == "tied":
        model[2].weight = model[0].weight
    elif kind == "buffer":
        model.register_buffer("positions", torch.arange(4.0))
    return model


def draw_rows(count):
    inputs = torch.randn(count, 4, generator=torch.Generator().manual_seed(count))
    return inputs, inputs.argmax(dim=1)


def compute_loss(model):
    inputs, labels = draw_rows(1000)
    return nn.functional.cross_entropy(model(inputs), labels).item()


KINDS = ["batch norm", "frozen base", "tied", "buffer"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("kind", KINDS)
def test_module_trains_and_loads(tmp_path, kind):
    fedbucket.new_from_model(tmp_path / "loop", build(kind), EXAMPLES, rounds=2)
    federation = Federation(tmp_path)
    losses = []

    def train(client, round_):
        model = build(kind)
        round_.load_into(model)
        losses.append(compute_loss(model))
        round_.train(model, draw_rows(EXAMPLES[client]))

    federation.answer_round(train)
    federation.answer_round(train)
    model = build(kind)
    final = federation.connect().final_model()
    final.load_into(model)
    assert compute_loss(model) < losses[0] - 0.02
    if kind == "frozen base":
        assert "0.weight" not in final.weights
    else:
        assert "0.weight" in final.weights
    for name, array in final.weights.items():  # this fails if the two names of a tied weight have different values
        np.testing.assert_array_equal(model.state_dict()[name], array)


@pytest.mark.parametrize("kind", KINDS)
def test_study_from_a_file_names_the_call_that_the_module_needs(tmp_path, kind):
    federation = start(tmp_path, initial=build(kind).state_dict())
    with pytest.raises(TaskError, match="new_from_model"):
        poll(federation.connect()).train(build(kind), draw_rows(300))
    assert federation.count_charges() == 0


def test_new_warns_of_untrained_batch_normalisation(tmp_path):
    assert "new_from_model" in create(tmp_path, *PROTECTED, initial=build("batch norm").state_dict())


def test_declared_frozen_weights_stay_in_the_file_unchanged(tmp_path):
    model = build("frozen base")
    federation = start(tmp_path, "--untrained", "0.*", initial=model.state_dict())
    for _ in range(2):
        federation.answer_round(lambda client, round_: round_.train(model, draw_rows(EXAMPLES[client])))
    np.testing.assert_array_equal(federation.model(2)["0.weight"], model[0].weight)


def test_another_base_is_refused(tmp_path):
    model = build("frozen base")
    fedbucket.new_from_model(tmp_path / "loop", model, EXAMPLES)
    model[0].weight += 1
    with pytest.raises(TaskError, match="freezes different weights"):
        poll(Federation(tmp_path).connect()).train(model, draw_rows(300))


def test_training_leaves_the_module_and_the_generator_alone(tmp_path):
    model = build("plain").eval()
    before = copy.deepcopy(model.state_dict())
    round_ = poll(start(tmp_path, initial=before).connect())
    state = torch.get_rng_state()
    with torch.no_grad():
        assert round_.train(model, draw_rows(300))
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), state)


def test_keras_model_loads_through_its_function(tmp_path, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))
    import keras

    def build_keras():
        return keras.Sequential([keras.Input((4,)), keras.layers.Dropout(0.1), keras.layers.Dense(4)])

    fedbucket.new_from_model(tmp_path / "loop", build_keras, EXAMPLES, rounds=2)
    federation = Federation(tmp_path)
    federation.answer_round(lambda client, round_: round_.train(build_keras, draw_rows(8)))
    round_ = poll(federation.connect())
    # Keras numbers the layers of each new model, so this model's weight names differ from the study's.
    with pytest.raises(TaskError, match="pass the function"):
        round_.load_into(build_keras())
    model = round_.load_into(build_keras)
    global_weights = federation.model(1)
    bias = next(array for name, array in global_weights.items() if name.endswith("bias"))
    np.testing.assert_array_equal(model.layers[-1].bias.value.detach(), bias)


def test_summary_counts_a_tied_weight_once(tmp_path, capsys):
    fedbucket.new_from_model(tmp_path / "loop", build("tied"), EXAMPLES)
    # One shared 4 x 4 matrix, and two biases of 4.
    assert "Model 24 weights;" in " ".join(capsys.readouterr().err.split())


def test_data_frames_give_the_step_of_their_arrays(tmp_path):
    federation = start(tmp_path)
    frame = pd.DataFrame({"age": [0.5, -1], "smokes": [True, False], "visits": [3, 1], "y": [1.5, 2]}, index=[7, 3])
    frames = frame[["age", "smokes", "visits"]], frame[["y"]]
    arrays = tuple(part.to_numpy(np.float32) for part in frames)
    np.testing.assert_allclose(
        compute_step(federation, "train", frames), compute_step(federation, "train", arrays), rtol=1e-5
    )


def test_data_frame_needs_numeric_targets_beside_it(tmp_path):
    model = build("plain")
    round_ = poll(start(tmp_path, initial=model.state_dict()).connect())
    inputs = pd.DataFrame(np.eye(4))
    with pytest.raises(TaskError, match="got one DataFrame"):
        round_.train(model, inputs)
    with pytest.raises(TaskError, match="of numbers"):
        round_.train(model, (inputs, np.array(list("abab"))))
    assert round_.train(model, (inputs, inputs[0] > 0))


def test_a_missing_label_in_a_series_costs_only_its_example(tmp_path, caplog):
    model = build("plain")
    round_ = poll(start(tmp_path, initial=model.state_dict()).connect())
    assert round_.train(model, (pd.DataFrame(np.eye(4)), pd.Series([None, 1, 2, 3])))
    assert "1 of 4 examples count as 0" in caplog.text


PREVIOUS_INPUT = [0.0]


class Remembering(nn.Module):
    """Its output depends on the previous example, unless its weights are zero."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(4, 4)
        self.second = nn.Linear(4, 4)

    def forward(self, inputs):
        outputs = self.second(self.first(inputs + PREVIOUS_INPUT[0]))
        PREVIOUS_INPUT[0] = inputs.sum().item()
        return outputs


@pytest.mark.parametrize("method", ["load_into", "state_dict", "save"])
def test_parents_weights_cannot_hide_a_fault_from_the_preflight(tmp_path, method):
    """The parent sends zero weights, under which the model's dependence on the previous example is invisible."""
    model = Remembering()
    zeros = {name: torch.zeros_like(tensor) for name, tensor in model.state_dict().items()}
    federation = start(tmp_path, initial=zeros)
    round_ = poll(federation.connect())
    if method == "load_into":
        round_.load_into(model)
    elif method == "state_dict":
        model.load_state_dict(round_.state_dict())
    else:
        round_.save(tmp_path / "global.npz")
        with np.load(tmp_path / "global.npz") as archive:
            model.load_state_dict({name: torch.from_numpy(array) for name, array in archive.items()})
    with pytest.raises(TaskError, match="nothing was charged"):
        round_.train(model, draw_rows(300))


@pytest.mark.parametrize(
    "arguments",
    [{"epsilon": -1}, {"sampling_probability": 2}, {"quorum": 2}, {"untrained": ["typo"]}, {"untrained": ["*"]}],
)
def test_invalid_study_leaves_no_folder(tmp_path, arguments):
    """A quorum of 2 is invalid because secure aggregation among three sites needs all three."""
    (invalid_argument,) = arguments
    with pytest.raises(FedbucketError, match=invalid_argument.replace("_", " ")):
        fedbucket.new_from_model(tmp_path / "loop", {"layer": {"w": np.zeros(2)}}, EXAMPLES, **arguments)
    assert not (tmp_path / "loop").exists()
