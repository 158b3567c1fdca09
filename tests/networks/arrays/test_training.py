"""A client's rounds with a NumPy task: the preflight, and what a parent can learn from a failure."""

from textwrap import dedent

import numpy as np
import pytest

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.consortium.tasks import Installed, find_task
from fedbucket.client.preflight import PreflightResult
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.comparisons.evaluators.choice import evaluator_of
from fedbucket.deployment.runtime.sites import open_site
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.site import SiteAccess
from fedbucket.learners.task_detection import is_array_task
from fedbucket.protocol.errors import ConsentRefused, InvalidTensorFile, TaskError, UnsupportedModel
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import first_model
from tests.support.settings import PRIVATE, client_settings, federation_settings
from tests.support.studies.consortium import TASK as TASK_DIGEST
from tests.support.studies.consortium import Consortium

TASK = """
import numpy as np

def initial_weights():
    return {"w": np.zeros(2, np.float32), "b": np.zeros(()), "steps": np.zeros(1, int)}

def train(weights, source, config):
    rows = np.loadtxt(source, ndmin=2)
    return step(weights, rows, config)

def step(weights, rows, config):
    weights["w"] += config["learning_rate"] * rows.mean(axis=0)
    return weights
"""
# For each faulty body of the task's `step`, a pattern of the preflight's error message.
FAILURES = {
    "raise ValueError('bad row')": "raised ValueError",
    "raise SystemExit": "raised SystemExit",
    "open('image-of-a-row.png')": "raised FileNotFoundError",
    "return None": "expected arrays by name",
    "return {'v': weights['w']}": r"w: expected \(2,\), got absent",
    "return weights | {'w': np.ones(3)}": r"w: expected \(2,\), got \(3,\)",
    "return weights | {'w': np.array(['a', 'b'])}": "real numbers",
    "return weights | {'w': np.array([np.nan, 1])}": "NaN or infinity",
    "return weights | {'w': np.array([1e300, 1])}": "NaN or infinity",  # `w` is float32, in which 1e300 overflows
    "return weights": "changed no weight",
}


class Site:
    """A client with two rows, whose task is `TASK` followed by `code`. `sections` are the study's settings."""

    def __init__(self, folder, code="", **sections):
        self.settings = federation_settings(**sections)
        self.client = client_settings("alder", self.settings)
        self.task = folder / "task.py"
        self.task.write_text(TASK + dedent(code))
        (folder / "data").write_text("1 2\n3 4\n")
        self.training = open_site(self.settings, SiteAccess(self.client, folder), self.task)
        self.mechanism = mechanism_of(self.settings, "alder")

    def learn(self, **changed):
        """Train in round 1. `changed` replaces or adds tensors of the global model."""
        weights = {"w": np.ones(2, np.float32), "b": np.zeros(()), "steps": np.zeros(1, int)} | changed
        model = layout.dump(weights, {})
        assignment = Assignment(self.client.agreement[0], self.settings, 1, model, self.mechanism, NO_CHECKPOINTS)
        return self.training.update(assignment)

    def release(self, **changed):
        difference = self.learn(**changed).difference
        released, statement = self.mechanism.release(difference, np.random.default_rng(0).standard_normal)
        return {name: np.asarray(array).tolist() for name, array in released.items()}, statement


def define_step(line):
    return f"def step(weights, rows, config):\n    {line}\n"


def test_a_round_returns_the_trained_weights_or_their_difference(tmp_path):
    # The weights start at 1, and move by the learning rate 0.1 times the column means (2, 3).
    assert Site(tmp_path).learn().weights["w"] == pytest.approx([1.2, 1.3])
    difference = Site(tmp_path, privacy=PRIVATE).learn().difference
    assert set(difference) == {"w", "b"}  # without the integer tensor "steps"
    assert difference["w"] == pytest.approx([0.2, 0.3])


def test_the_task_gets_the_learning_rate_of_the_round(tmp_path):
    # In this round, the warm-up halves the learning rate.
    assert Site(tmp_path, rounds=5, train={"warmup_rounds": 3}).learn().weights["w"] == pytest.approx([1.1, 1.15])


@pytest.mark.parametrize("line", FAILURES)
def test_private_failure_looks_like_a_zero_update(tmp_path, line):
    unchanged = Site(tmp_path, define_step("return weights"), privacy=PRIVATE).release()
    assert Site(tmp_path, privacy=PRIVATE).release() != unchanged
    assert Site(tmp_path, define_step(line), privacy=PRIVATE).release() == unchanged


@pytest.mark.parametrize("value", [1.7e308, -1.7e308, 5e-324])
def test_extreme_weights_of_the_parent_give_a_bounded_release(tmp_path, value):
    code = "np.seterr(all='raise')\n" + define_step("return weights | {'b': -weights['b'], 'w': weights['w'] + 1e-3}")
    errors = np.geterr()
    released, _ = Site(tmp_path, code, privacy=PRIVATE).release(b=np.array(value))
    assert np.abs([*released["w"], released["b"]]).max() < 100
    assert np.geterr() == errors


@pytest.mark.parametrize(
    ("changed", "error"),
    [
        ({"w": np.array([np.nan, 0])}, InvalidTensorFile),
        ({"w": np.array([1e300, 0])}, InvalidTensorFile),
        ({"w": np.zeros(3)}, TaskError),
        ({"w": np.zeros(2, int)}, TaskError),
        ({"more": np.zeros(1)}, TaskError),
    ],
)
def test_an_invalid_model_is_refused_before_any_row_is_read(tmp_path, changed, error):
    site = Site(tmp_path, "def train(weights, source, config):\n    open(source + '.read', 'w')", privacy=PRIVATE)
    with pytest.raises(error, match="global model"):
        site.learn(**changed)
    assert not (tmp_path / "data.read").exists()


def test_a_missing_data_file_costs_no_budget(tmp_path, monkeypatch):
    """A missing file reveals nothing about any row, so it raises an error instead of giving a paid zero update."""
    site = Site(tmp_path, privacy=PRIVATE)
    (tmp_path / "data").unlink()
    monkeypatch.chdir(tmp_path)
    with pytest.raises(TaskError, match="FileNotFoundError"):
        site.learn()


def test_without_privacy_a_failure_is_an_error_with_its_line(tmp_path):
    # TASK has 13 lines, so the body of the appended `step` is line 15.
    with pytest.raises(TaskError, match=r"train\(\) raised ZeroDivisionError.*line 15"):
        Site(tmp_path, define_step("1 / 0")).learn()


def test_shared_metrics_omit_undefined_and_failed_values(tmp_path):
    # The AUC is always undefined, and the loss raises an error at zero weights.
    code = """
    def evaluate(weights, source, split):
        return {"loss": 1 / int(weights["w"][0]), "auc": np.nan}, 2
    """
    site = Site(tmp_path, code, privacy=PRIVATE, metrics={"share": "open"})
    assert site.learn().metrics == {"loss": 1.0}
    assert site.learn(w=np.zeros(2, np.float32)).metrics == {}
    assert Site(tmp_path, code, privacy=PRIVATE).learn().metrics == {}  # by default, metrics are not shared


@pytest.mark.parametrize(("line", "message"), FAILURES.items())
def test_preflight_refuses_a_train_that_learns_nothing(tmp_path, line, message):
    site = Site(tmp_path, define_step(line), privacy=PRIVATE)
    with pytest.raises(TaskError, match=message):
        site.training.check()


def test_the_preflight_passes_a_sound_task(tmp_path):
    site = Site(tmp_path, privacy=PRIVATE)
    assert site.training.check() == PreflightResult(notes=[], shapes={"w": (2,), "b": (), "steps": (1,)}, frozen=None)


def test_unit_example_is_refused_with_the_remedy_everywhere(tmp_path):
    site = Site(tmp_path, privacy=PRIVATE | {"unit": "example"})
    for call in (site.learn, lambda: site.training.check(), lambda: first_model(site.task, site.settings)):
        with pytest.raises(UnsupportedModel, match='unit = "client"'):
            call()


def test_unnamed_initial_weights_are_taken_in_order(tmp_path):
    site = Site(tmp_path)
    np.savez(tmp_path / "given.npz", np.array([4.0, 5.0]), np.array(6.0), np.array([7]))
    weights = layout.load(first_model(site.task, site.settings, tmp_path / "given.npz"))
    assert {name: array.tolist() for name, array in weights.items()} == {"w": [4, 5], "b": 6, "steps": [7]}
    assert weights["w"].dtype == np.float32


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("def initial_weights(): ...\nraise SystemExit", True),
        ("from mine import initial_weights, train", True),
        ("def initial_weights(:", True),  # so that loading reports the syntax error, and not a missing torch
        ("def initial_weights(): ...\ndef model(): ...\ndef data(): ...", False),
        ("def model():\n    initial_weights = 1", False),
    ],
)
def test_the_kind_of_a_task_is_read_from_its_source(tmp_path, source, expected):
    (tmp_path / "task.py").write_text(source)
    assert is_array_task(tmp_path / "task.py") is expected


def test_member_without_torch_accepts_only_numpy_tasks():
    study = Consortium().settings()
    assert (
        find_task(Installed(tasks={TASK_DIGEST: "t.py"}, has_torch=False, array_tasks=(TASK_DIGEST,)), study) == "t.py"
    )
    with pytest.raises(ConsentRefused, match="PyTorch"):
        find_task(Installed(tasks={TASK_DIGEST: "t.py"}, has_torch=False), study)


def test_a_diverging_local_only_model_fails(tmp_path):
    site = Site(tmp_path, "def step(weights, rows, config):\n    return weights | {'w': np.array([np.nan, 1])}")
    with pytest.raises(TaskError, match="not finite after round 1"):
        evaluator_of(kind_of(site.settings, site.task), site.training).fit_rival()
