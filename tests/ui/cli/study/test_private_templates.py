"""Task templates with differential privacy: their settings, the noise forecast, and a local run's diagnostics."""

import json
import math

import numpy as np
import pytest
import torch
from click.testing import CliRunner

from fedbucket.client.privacy.noise_level import describe_noise
from fedbucket.client.privacy.step_noise import find_step_noise
from fedbucket.comparisons.baselines.networks.convergence import baseline_training_settings
from fedbucket.local.tuning import is_near_constant
from fedbucket.networks.pytorch.privacy.dp_sgd import DpSgd, dp_sgd
from fedbucket.networks.pytorch.privacy.gradient_norms import measure_gradient_norms
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.settings import read_federation
from fedbucket.reports.runs.folder import read_folder
from fedbucket.ui.cli import main
from tests.support.neural.tasks import make_task

TEMPLATE_WEIGHT_COUNT = 178  # the default template's layers, 8 → 16 → 2, with their biases


def invoke(*words, status=0):
    result = CliRunner().invoke(main, list(map(str, words)))
    assert result.exit_code == status, result.output
    return result


@pytest.fixture
def private(tmp_path):
    """The federation.toml of the default template, with DP-SGD at ε = 4.

    It has ten rounds, and three sites with 150 examples on average. The sampling probability is 0.25, and the clip norm
    and the learning rate are 1.
    """
    sites = ["--client=hospital-a=200", "--client=hospital-b=150", "--client=hospital-c=100"]
    invoke("new", tmp_path / "clinic", "--epsilon", 4, "--mechanism", "dp-sgd", *sites)
    return tmp_path / "clinic/federation.toml"


@pytest.mark.lengthy
@pytest.mark.parametrize("mechanism", ["ornstein-uhlenbeck", "dp-sgd"])
@pytest.mark.parametrize(("template", "sites"), [("image", 3), ("text", 2), ("lora-text", 26)])
def test_private_template_is_consistent(tmp_path, template, sites, mechanism):
    invoke(
        "new", tmp_path / "own", "--template", template, "--epsilon", 2.5, "--mechanism", mechanism, "--sites", sites
    )
    folder = read_folder(tmp_path / "own/federation.toml")  # checks every client's consent
    assert folder.settings.privacy.mechanism == mechanism
    assert folder.settings.privacy.epsilon == 2.5
    assert len(folder.clients) == sites
    if sites >= 3:
        assert folder.settings.secure_aggregation is not None
    else:
        assert folder.settings.secure_aggregation is None
    if sites >= 3 and mechanism != "dp-sgd":  # only then do the sites share their noise
        assert epsilon_if_masks_fail(folder.settings) is not None
    else:
        assert epsilon_if_masks_fail(folder.settings) is None
    for client in folder.clients.values():
        (agreement,) = client.agreement
        assert list(agreement.mechanisms) == [mechanism]
        assert agreement.max_epsilon == 2.5
        assert client.budget.epsilon == 2.5


@pytest.mark.parametrize(
    ("options", "status"),
    [("--mechanism dp-sgd --no-privacy", 2), ("--sites 1", 2), ("--sites 4 --deployed .", 2), ("--epsilon 1e-5", 1)],
)
def test_options_that_cannot_apply_write_nothing(tmp_path, options, status):
    """A usage error has the status 2. An ε below the minimum of 0.001 is an invalid setting, with the status 1."""
    refused_option = options.split()[0]
    assert refused_option in invoke("new", tmp_path / "own", *options.split(), status=status).output
    assert not (tmp_path / "own").exists()


@pytest.mark.slow
@pytest.mark.lengthy
def test_the_default_takes_100_masked_full_batch_steps_and_learns(tmp_path):
    invoke("new", tmp_path / "own")
    assert "a round takes about" in invoke("check", tmp_path / "own/clients/hospital-a.toml").output
    invoke("run", tmp_path / "own/federation.toml", "--out", tmp_path / "run", "--simulate", "--no-baselines")
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    settings = summary["settings"]
    assert settings["rounds"] == 100
    assert settings["strategy"]["name"] == "fedadam"
    assert settings["privacy"]["mechanism"] == "ornstein-uhlenbeck"
    assert settings["secure_aggregation"] is not None
    assert summary["federated_accuracy"] > 0.8
    baseline = baseline_training_settings(read_federation(tmp_path / "own/federation.toml"), ["hospital-a"])
    # With one step per round, the server's Adam does the real training, so the baseline must use Adam too.
    assert baseline.optimizer == "adam"


def test_the_numpy_template_refuses_epsilon_and_writes_nothing(tmp_path):
    assert "--epsilon" in invoke("new", tmp_path / "own", "--template", "sklearn", "--epsilon", 4, status=1).output
    assert not (tmp_path / "own").exists()


def test_image_labels_are_stable_when_a_class_is_absent(tmp_path):
    image = pytest.importorskip("PIL.Image")
    invoke("new", tmp_path / "own", "--template", "image", "--no-privacy")
    # An 8-bit image at full brightness, and a 16-bit image at a fifth of full brightness.
    for name, pixels in {"square": np.uint8(255), "stripes": np.uint16(65535 // 5)}.items():
        class_folder = tmp_path / "site" / name
        class_folder.mkdir(parents=True)
        scan = image.fromarray(np.full((40, 30), pixels))
        scan.save(class_folder / "scan.PNG")
    inputs, labels = load_task(tmp_path / "own").data(str(tmp_path / "site"), "test").tensors
    template_classes = ["disc", "square", "cross", "stripes"]
    assert labels.tolist() == [template_classes.index("square"), template_classes.index("stripes")]
    assert inputs.mean(dim=(1, 2, 3)).tolist() == pytest.approx([1.0, 0.2])


@pytest.mark.lengthy
def test_predicted_drift_matches_training_on_pure_noise(private):
    """The drift is the standard deviation by which noise alone moves each weight of the averaged model."""
    settings = read_federation(private)
    random = np.random.default_rng(0)
    noise = find_step_noise(settings)
    total_examples = sum(client.examples for client in settings.client)
    inputs = torch.zeros(1, 50)  # zero inputs give the weights zero gradients, so only the noise moves them
    targets = torch.zeros(1)
    mean_difference = 0
    for client in settings.client:
        steps = DpSgd(
            clip_norm=1.0,
            noise_multiplier=noise.multiplier,
            sampling_probability=0.25,
            steps=noise.steps,
            learning_rate=1.0,
            declared_examples=client.examples,
        )
        model = torch.nn.Linear(50, 40)
        draws = {"normals": random.standard_normal, "uniforms": random.random}
        difference = dp_sgd(model, lambda out, _: out.sum(), inputs, targets, steps, **draws)
        mean_difference += difference["weight"] * client.examples / total_examples
    assert mean_difference.std() == pytest.approx(noise.drift, rel=0.06)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("changes", "weights", "remedy"),
    [
        ({}, TEMPLATE_WEIGHT_COUNT, None),
        ({}, 10**7, "fewer weights"),
        ({"train.learning_rate": 40.0}, TEMPLATE_WEIGHT_COUNT, "learning rate"),
        ({"privacy.clip_norm": 1000.0, "train.optimizer": "adam"}, TEMPLATE_WEIGHT_COUNT, "Lower the clip norm"),
    ],
)
def test_excessive_noise_is_reported_with_a_remedy(private, changes, weights, remedy):
    text = describe_noise(read_federation(private, changes), weights)
    assert "noise multiplier" in text
    if remedy:
        assert remedy in text
    else:
        assert "Warning" not in text


@pytest.mark.lengthy
def test_calibrate_gives_the_noise_that_the_federation_will_have(private):
    command = ["privacy", "calibrate", "--epsilon", 4, "--delta", 1e-5, "--rounds", 10, "--clip-norm", 1]
    command += ["--sampling-probability", 0.25]
    model_options = ["--examples", "150", "--clients", "3", "--learning-rate", "1", "--weights", "10000000"]
    figures = json.loads(invoke(*command, *model_options, "--json").stdout)
    noise = find_step_noise(read_federation(private))
    assert (figures["noise_sd"], figures["drift"]) == pytest.approx((noise.sd, noise.drift))
    assert "swamp" in invoke(*command, *model_options).stdout
    assert "--examples" in invoke(*command, status=2).output


def test_gradient_norms_are_per_example_and_unclipped():
    def unused(*_):
        """Stand in for the functions that every task must have."""

    task = make_task(model=unused, data=unused, loss=lambda output, _: output.sum())
    rows = []
    expected_norms = []
    for value, length in [(0.0, 1), (1.0, 2), (2.0, 1), (3.0, 2), (4.0, 1)]:
        sequence = torch.tensor([[value, 0.0]] * length)
        rows.append((sequence, 0))
        # Each position adds the gradient (value, 0) for the weights, and 1 for the bias.
        expected_norms.append(math.hypot(value, 1) * length)
    norms = measure_gradient_norms(task, torch.nn.Linear(2, 1), rows, max_examples=9, device="cpu")
    assert sorted(norms) == pytest.approx(sorted(expected_norms))


@pytest.mark.parametrize("on_test_set", [True, False])
@pytest.mark.parametrize(
    ("model", "constant", "expected"),
    [
        ({"accuracy": 0.51}, {"accuracy": 0.5}, True),
        ({"accuracy": 0.97}, {"accuracy": 0.95}, False),
        ({"accuracy": 0.95, "auc": 0.8}, {"accuracy": 0.95, "auc": 0.5}, False),
        ({"mse": 3.0}, {"mse": 2.0}, True),
        ({"mse": 1.0}, {"mse": 2.0}, False),
        ({"mse": 3.0, "regret": 3.0}, {"mse": 2.0, "regret": 2.0}, True),
        ({"reward": 3.0}, {"reward": 2.0}, False),
    ],
)
def test_near_constant_means_no_clearly_better_metric(model, constant, expected, on_test_set):
    """A clear gain exceeds 5 % of the constant's distance from a perfect score: 0.025 at 0.5, but 0.0025 at 0.95."""
    metrics = {"federated": model, "constant": constant}
    summary = {"metrics": metrics if on_test_set else {}, "by_client": {"a": {"metrics": metrics}}, "gains": {}}
    assert is_near_constant(summary) == expected


@pytest.mark.lengthy
def test_private_run_reports_noise_and_gradients(private, tmp_path):
    output = invoke("run", private, "--out", tmp_path / "run", "--simulate", "--no-baselines", "--verbose").output
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["federated_accuracy"] > 0.75
    assert not summary["near_constant"]
    # "clipped" is the share of examples whose gradient exceeds the clip norm. It falls as the model learns.
    assert summary["gradients"]["models"]["first"]["clipped"] > summary["gradients"]["models"]["last"]["clipped"] > 0
    assert "noise multiplier" in (tmp_path / "run/report.html").read_text(encoding="utf-8")
    assert "not private" in output
