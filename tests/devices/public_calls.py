"""Each public call reports the same figures and warnings on a GPU as on the CPU."""

import json
import re
from collections import Counter
from contextlib import nullcontext
from typing import NamedTuple
from unittest import mock

import pandas as pd
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

import fedbucket
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import run_successfully
from tests.support.neural.script_site import (
    FEDAVG,
    ONE_STEP,
    PRIVATE,
    ScriptSite,
    build_network,
    collect_warnings,
    draw_classes,
)
from tests.support.seeded import seed_noise

ROWS = 96
METHODS = {"fedavg": FEDAVG, "one-step": ONE_STEP, "private": PRIVATE}
UNVERIFIED = re.compile("it is not verified|The guarantee assumes")


class Problem(NamedTuple):
    model: nn.Module
    data: tuple
    loss: object


class Shifted(nn.Module):
    """It runs only on one device, because `Module.to` does not move a plain attribute."""

    def __init__(self, outputs, device):
        super().__init__()
        self.layers = build_network(outputs).to(device)
        self.shift = torch.full((4,), 0.5, device=device)

    def forward(self, inputs):
        return self.layers(inputs - self.shift)


def make_problem(kind, device, data_device):
    """Return a model and a loss that both hold tensors on `device`."""
    inputs, labels = draw_classes(ROWS)
    weights = torch.tensor([1.0, 10.0, 2.0], device=device)
    offsets = torch.tensor([0.1, -0.1, 0.0], device=device)
    outputs, targets, loss = {
        "weighted": (2, (labels == 2).long(), nn.CrossEntropyLoss(weight=weights[:2])),
        "classes": (3, labels, lambda output, target: functional.cross_entropy(output + offsets, target)),
        "labels": (3, functional.one_hot(labels).float(), nn.BCEWithLogitsLoss(pos_weight=weights)),
        "amounts": (3, 3 * inputs[:, :3], lambda output, target: (weights * (output - target).square()).mean()),
    }[kind]
    return Problem(Shifted(outputs, device), (inputs.to(data_device), targets.to(data_device)), loss)


def flatten(value, path=""):
    """Return the leaves of nested dicts, lists and arrays, by their paths."""
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, list | tuple):
        value = dict(enumerate(value))
    if value is None or isinstance(value, str):  # `approx` takes only numbers
        return {f"{path}={value}": 0}
    if not isinstance(value, dict):
        return {path: value}
    return {name: leaf for key, part in value.items() for name, leaf in flatten(part, f"{path}/{key}").items()}


def compare_with_cpu(gpu, report):
    """Compare report(device) and its warnings between the CPU and the GPU, with equal noise. Return the GPU's."""
    outcomes = []
    for device in ("cpu", gpu.name):
        with seed_noise("devices"), collect_warnings() as texts:
            figures = report(device)
        outcomes.append((figures, [text for text in texts if not UNVERIFIED.search(text)]))
    (expected, expected_texts), (actual, texts) = outcomes
    tolerance = 1e-3 if gpu.rules else 0.05  # a real GPU rounds differently, and tuning amplifies that
    assert flatten(actual) == pytest.approx(flatten(expected), rel=tolerance, abs=tolerance)
    if gpu.rules:
        assert texts == expected_texts
    else:
        assert [re.sub(r"\d+", "", text) for text in texts] == [re.sub(r"\d+", "", text) for text in expected_texts]
    return actual, texts


def place_data(device, has_data_on_gpu):
    return device if has_data_on_gpu else "cpu"


def train_and_evaluate(tmp_path, device, problem, options):
    site = ScriptSite(tmp_path, problem.model, ROWS, device, share_metrics=True, **options)
    site.client.check(*problem)
    weights = site.train(*problem, held_out=problem.data)
    return {"weights": weights, "measures": site.client.evaluate(*problem)}


@pytest.mark.parametrize("has_data_on_gpu", [False, True])
@pytest.mark.parametrize("kind", ["weighted", "classes", "labels", "amounts"])
def test_fedavg_and_evaluate(gpu, tmp_path, kind, has_data_on_gpu):
    def report(device):
        problem = make_problem(kind, device, place_data(device, has_data_on_gpu))
        return train_and_evaluate(tmp_path, device, problem, FEDAVG)

    figures, _ = compare_with_cpu(gpu, report)
    assert "loss_of_constant" in figures["measures"]


def test_class_weights_keep_the_constant_and_the_warning(gpu, tmp_path):
    problem = make_problem("weighted", gpu.name, gpu.name)
    site = ScriptSite(tmp_path, problem.model, ROWS, gpu.name, **FEDAVG)
    site.train(*problem)
    with collect_warnings() as texts:
        measures = site.client.evaluate(*problem)
    events = int(problem.data[1].sum())
    share = 10 * events / (10 * events + ROWS - events)
    entropy = functional.binary_cross_entropy(torch.tensor(share), torch.tensor(share)).item()
    assert measures["loss_of_constant"] == pytest.approx(entropy, rel=1e-3)
    assert any(f"events where {events} occurred" in text for text in texts)


def test_one_step(gpu, tmp_path):
    compare_with_cpu(
        gpu, lambda device: train_and_evaluate(tmp_path, device, make_problem("classes", device, device), ONE_STEP)
    )


@pytest.mark.parametrize(("kind", "has_data_on_gpu"), [("classes", True), ("labels", False), ("amounts", True)])
def test_private_rounds_and_evaluate(cuda, tmp_path, kind, has_data_on_gpu):
    def report(device):
        problem = make_problem(kind, device, place_data(device, has_data_on_gpu))
        return train_and_evaluate(tmp_path, device, problem, PRIVATE)

    compare_with_cpu(cuda, report)


def test_private_rounds_warn_of_unverified_rounding(cuda, tmp_path):
    problem = make_problem("classes", cuda.name, "cpu")
    site = ScriptSite(tmp_path, problem.model, ROWS, cuda.name, **PRIVATE)
    with collect_warnings() as texts:
        site.train(*problem)
    assert any("it is not verified" in text for text in texts)
    statement = json.loads(layout.layout_of(site.federation.upload(1)).metadata["privacy"])
    assert statement["unshown_device"] == torch.device(cuda.name).type


def test_private_rounds_are_refused_without_float64(mps, tmp_path):
    problem = make_problem("classes", mps.name, "cpu")
    site = ScriptSite(tmp_path, problem.model, ROWS, mps.name, **PRIVATE)
    with pytest.raises(UnsupportedModel, match="lacks float64"):
        site.train(*problem)
    assert site.federation.count_charges() == 0


def test_frames(gpu, tmp_path):
    def report(device):
        model, (inputs, labels), loss = make_problem("weighted", device, "cpu")
        data = (pd.DataFrame(inputs.numpy()), pd.Series(labels.numpy(), dtype=float))
        return train_and_evaluate(tmp_path, device, Problem(model, data, loss), FEDAVG)

    compare_with_cpu(gpu, report)


def test_masks_and_own_metrics(gpu, tmp_path):
    def dice(output, target):
        predicted = output.argmax(dim=1)
        return {"dice": 2 * (predicted * target).sum() / (predicted.sum() + target.sum())}

    def report(device):
        torch.manual_seed(0)
        model = nn.Conv2d(1, 2, 1).to(device)
        images = torch.randn(16, 1, 6, 6).to(device)
        examples = [(image, (image[0] > 0).long()) for image in images]
        site = ScriptSite(tmp_path, model, len(examples), device, share_metrics=True, **FEDAVG)
        site.train(model, examples, held_out=examples)
        return site.client.evaluate(model, examples, metrics=dice)

    compare_with_cpu(gpu, report)


def test_evaluate_with_local_models(gpu, tmp_path):
    def report(device):
        problem = make_problem("weighted", device, device)
        site = ScriptSite(tmp_path, problem.model, ROWS, device, **FEDAVG)
        site.train(*problem)
        return site.client.evaluate(*problem, training=problem.data)

    figures, _ = compare_with_cpu(gpu, report)
    assert {"auc_of_local_only", "auc_of_personalized"} <= figures.keys()


def test_submit(gpu, tmp_path):
    def report(device):
        model, (inputs, labels), loss = make_problem("classes", device, device)
        site = ScriptSite(tmp_path, model, ROWS, edit=lambda text: re.sub("exact_updates = .*", "", text), **ONE_STEP)
        for round_ in site.rounds():
            round_.load_into(model).zero_grad()
            loss(model(inputs), labels).backward()
            torch.optim.SGD(model.parameters(), lr=0.1).step()
            assert round_.submit(model.state_dict())
        return site.client.final_model().weights

    compare_with_cpu(gpu, report)


@pytest.mark.sampled
@pytest.mark.parametrize(("kind", "has_data_on_gpu"), [("classes", True), ("amounts", False)])
def test_personalize(gpu, kind, has_data_on_gpu):
    def report(device):
        adapted = fedbucket.personalize(*make_problem(kind, device, place_data(device, has_data_on_gpu)))
        assert next(adapted.parameters()).device.type == torch.device(device).type
        return adapted.state_dict()

    compare_with_cpu(gpu, report)


@pytest.mark.parametrize("has_inputs_on_gpu", [False, True])
def test_inputs_and_labels_on_different_devices(gpu, has_inputs_on_gpu):
    def report(device):
        model, (inputs, labels), loss = make_problem("weighted", device, "cpu")
        data = (inputs.to(device), labels) if has_inputs_on_gpu else (inputs, labels.to(device))
        return fedbucket.personalize(model, data, loss).state_dict()

    compare_with_cpu(gpu, report)


def read_figures(run):
    """Return a run's measured values, the scores of its baselines, and how often it has each kind of notice."""
    return {
        "metrics": {(row.round, row.name, row.client): row.value for row in run.metrics},
        "comparison": run.summary["metrics"],
        "notices": Counter(notice.code for notice in run.result.notices if not UNVERIFIED.search(str(notice))),
    }


def report_rehearsal(model, data, loss, **options):
    inputs, targets = data
    sites = {"north": (inputs[:48], targets[:48]), "south": (inputs[48:], targets[48:])}
    run = fedbucket.simulate(model, sites, loss, test=data, quiet=True, **options)
    if isinstance(model, nn.Module):
        assert all(weight.is_cpu for weight in run.model().parameters())
    return read_figures(run) | {"weights": run.model().state_dict()}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "method", "has_data_on_gpu"), [("weighted", "fedavg", True), ("amounts", "one-step", False)]
)
def test_simulate(gpu, kind, method, has_data_on_gpu):
    def report(device):
        problem = make_problem(kind, device, place_data(device, has_data_on_gpu))
        return report_rehearsal(*problem, baselines=method == "fedavg", **METHODS[method])

    compare_with_cpu(gpu, report)


def test_simulate_privately_with_scores(cuda):
    def hit(output, target):
        return (output.argmax(dim=1) == target).float().mean()

    def report(device):
        problem = make_problem("classes", device, device)
        return report_rehearsal(*problem, baselines=False, private_score=True, scores=hit, epsilon=8, rounds=20)

    compare_with_cpu(cuda, report)


class Branching(nn.Module):
    """It branches on a value, so its examples are computed one at a time."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(fedbucket.Standardize(4), *build_network(outputs=2))

    def forward(self, inputs):
        return self.layers(inputs if inputs.isfinite().all() else inputs.nan_to_num())


def test_self_tuning_and_private_score_on_the_general_path(cuda):
    def report(device):
        inputs, labels = draw_classes(ROWS, classes=2)
        data = (inputs[40:56].to(device), labels[40:56].to(device))
        options = {"epsilon": 8, "rounds": 20, "private_score": True, "baselines": False, "quiet": True}
        return read_figures(fedbucket.simulate(Branching().to(device), data, sites=2, test=data, **options))

    compare_with_cpu(cuda, report)


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(7, 4)
        self.head = nn.Conv1d(4, 7, 1)

    def forward(self, tokens):
        return self.head(self.embedding(tokens).transpose(1, 2))


def pad(examples):
    tokens, labels = zip(*examples, strict=True)
    return pad_sequence(tokens, batch_first=True), pad_sequence(labels, batch_first=True, padding_value=-100)


def test_tokens_with_collate(gpu, tmp_path):
    def report(device):
        model = Tagger().to(device)
        texts = [torch.arange(start, start + 2 + start % 3, device=device) % 7 for start in range(12)]
        examples = [(text, (text + 1) % 7) for text in texts]
        site = ScriptSite(tmp_path, model, len(examples), device, **(PRIVATE if gpu.has_float64 else FEDAVG))
        site.train(model, examples, collate=pad)
        return site.client.evaluate(model, examples, collate=pad)

    figures, _ = compare_with_cpu(gpu, report)
    assert "perplexity" in figures


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.recurrent = nn.GRU(2, 3, batch_first=True)
        self.head = nn.Linear(3, 3)

    def forward(self, steps):
        states, _ = self.recurrent(steps)
        return self.head(states[:, -1])


@pytest.mark.parametrize("call", ["private", "fedavg", pytest.param("personalize", marks=pytest.mark.slow)])
def test_recurrent_layers(cuda, tmp_path, call):
    def report(device):
        inputs, labels = draw_classes(ROWS)
        problem = Problem(Recurrent().to(device), (inputs.reshape(ROWS, 2, 2), labels), None)
        if call == "personalize":
            return fedbucket.personalize(*problem).state_dict()
        return train_and_evaluate(tmp_path, device, problem, METHODS[call])

    compare_with_cpu(cuda, report)


def test_long_sequences(cuda, tmp_path):
    """Private training tests whether their order matters."""

    def report(device):
        model = Recurrent().to(device)
        examples = [(torch.linspace(0, label, 34).reshape(17, 2), label) for label in range(3)]
        return ScriptSite(tmp_path, model, len(examples), device, epsilon=8, rounds=1).train(model, examples)

    compare_with_cpu(cuda, report)


def test_simulate_follows_a_builder(gpu):
    def report(device):
        _, data, loss = make_problem("weighted", device, "cpu")
        return report_rehearsal(lambda: Shifted(2, device), data, loss, baselines=False, **FEDAVG)

    compare_with_cpu(gpu, report)


def test_simulate_refuses_class_weights_that_cancel(gpu):
    with collect_warnings(), pytest.raises(UnsupportedModel, match="class weights"):
        report_rehearsal(*make_problem("weighted", gpu.name, "cpu"), **ONE_STEP)


def test_private_rehearsal_moves_to_the_cpu_without_float64(mps):
    data = tuple(part.to(mps.name) for part in draw_classes(ROWS))
    with seed_noise("devices"), collect_warnings():
        expected = report_rehearsal(build_network(), draw_classes(ROWS), None, baselines=False, **PRIVATE)
    with seed_noise("devices"), collect_warnings() as texts:
        actual = report_rehearsal(build_network().to(mps.name), data, None, baselines=False, **PRIVATE)
    assert flatten(actual["metrics"]) == pytest.approx(flatten(expected["metrics"]))
    assert sum("the rehearsal trains on the CPU" in text for text in texts) == 1


class Positional(nn.Module):
    """It relies on the default device."""

    def __init__(self):
        super().__init__()
        with torch.device("cpu"):
            layers = build_network()
        self.layers = layers.to(torch.empty(0).device)

    def forward(self, inputs):
        return self.layers(inputs + torch.arange(4) / 4)


def shifted_loss(output, target):
    return functional.cross_entropy(output + torch.tensor([0.1, -0.1, 0.0]), target)


@pytest.fixture
def default_device():
    yield torch.set_default_device
    torch.set_default_device(None)


def report_with_default_device(tmp_path, device, options):
    problem = Problem(Positional(), tuple(part.to(device) for part in draw_classes(ROWS)), shifted_loss)
    figures = train_and_evaluate(tmp_path, device, problem, options)
    figures["rehearsal"] = report_rehearsal(Positional, problem.data, problem.loss, baselines=False, **options)
    if options is FEDAVG:
        figures["personalized"] = fedbucket.personalize(*problem).state_dict()
    assert torch.empty(0).device.type == torch.device(device).type
    return figures


@pytest.mark.parametrize("method", ["fedavg", "private"])
def test_default_device(cuda, tmp_path, default_device, method):
    def report(device):
        default_device(None if device == "cpu" else device)
        return report_with_default_device(tmp_path, device, METHODS[method])

    compare_with_cpu(cuda, report)


def test_default_device_of_a_block(mps, tmp_path):
    def report(device):
        with nullcontext() if device == "cpu" else torch.device(device):
            problem = Problem(Positional(), draw_classes(ROWS), shifted_loss)
            return train_and_evaluate(tmp_path, device, problem, FEDAVG)

    compare_with_cpu(mps, report)


def run_starter(folder, device, *options, baselines=False):
    study = folder / re.sub(r"\W", "", device) / "starter"
    study.parent.mkdir()
    run_successfully("new", study, "--rounds", 2, *options)
    for file in (study / "clients").glob("*.toml"):
        file.write_text(f'device = "{device}"\n{file.read_text()}')
    with mock.patch("threading.active_count", return_value=2):  # a fork could not use this process's autograd
        return read_figures(fedbucket.run(study, out=study / "out", simulate=True, baselines=baselines, quiet=True))


@pytest.mark.parametrize("baselines", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_starter_task(gpu, tmp_path, baselines):
    compare_with_cpu(
        gpu,
        lambda device: run_starter(tmp_path, device, "--no-privacy", "--no-secure-aggregation", baselines=baselines),
    )


def test_private_starter_task(cuda, tmp_path):
    compare_with_cpu(cuda, lambda device: run_starter(tmp_path, device, "--epsilon", 8))
