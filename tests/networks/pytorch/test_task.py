"""Loading and calling a user's task, and reporting its errors with file and line.

`task(folder, code)` writes and loads TASK, a linear model of 2 inputs and 3 classes. `code` is appended to it, and may
redefine its functions. `write_data` writes 12 training rows by default.
"""

import re
from pathlib import Path

import pytest
import torch
from torch.utils.data import TensorDataset

from fedbucket.networks.pytorch.local_epochs.gradient_descent import fit
from fedbucket.networks.pytorch.metrics.evaluation import evaluate
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import TrainSettings
from tests.support.neural.task_file import TASK, task, write_data, write_task

TRAINING = TrainSettings(learning_rate=0.1, batch_size=4)
EXAMPLES = TensorDataset(torch.randn(6, 2), torch.zeros(6, dtype=torch.long))


def find_line_number(path: Path, text: str) -> int:
    """Return the number of the line that holds `text`."""
    lines = path.read_text().splitlines()
    return next(number for number, line in enumerate(lines, start=1) if text in line)


def assert_error_names(caught: pytest.ExceptionInfo[TaskError], path: Path, *words: str, at: str | None = None) -> None:
    """Assert that the error names the file, has all `words`, and gives the number of the line that contains `at`."""
    message = str(caught.value)
    assert message.startswith(f"{path}: ")
    assert all(word in message for word in words), message
    if at is not None:
        assert f"(line {find_line_number(path, at)})" in message, message


# Loading.


def test_a_task_is_loaded_from_its_file(tmp_path: Path):
    loaded = task(tmp_path)
    assert isinstance(loaded.model(0), torch.nn.Linear)
    source = str(write_data(tmp_path / "own.npz"))
    assert len(loaded.data(source, "train")) == 12


def test_error_names_the_missing_file(tmp_path: Path):
    (tmp_path / "task.txt").write_text(TASK)  # a valid task with the wrong suffix
    for path in (tmp_path / "nothing.py", tmp_path, tmp_path / "task.txt"):
        with pytest.raises(TaskError) as caught:
            load_task(path)
        assert_error_names(caught, path, "expected a Python file with model() and data()")
        if path.exists():
            assert "no such file" not in str(caught.value)
        else:
            assert "no such file" in str(caught.value)


@pytest.mark.parametrize(
    ("text", "missing"),
    [
        ("", "model and data missing"),
        ("def model(): ...", "data missing"),
        ("model = 3\ndef data(): ...", "model missing"),
    ],
)
def test_missing_functions_are_named(tmp_path: Path, text: str, missing: str):
    path = tmp_path / "task.py"
    path.write_text(text)
    with pytest.raises(TaskError) as caught:
        load_task(path)
    assert_error_names(caught, path, missing)


def test_import_error_has_its_line(tmp_path: Path):
    path = write_task(tmp_path, "import a_package_that_nobody_has")
    with pytest.raises(TaskError) as caught:
        load_task(path)
    assert_error_names(caught, path, "importing it raised ModuleNotFoundError", at="import a_package")


def test_syntax_error_has_its_line(tmp_path: Path):
    path = write_task(tmp_path, "def loss(output, target)\n    return 0")
    with pytest.raises(TaskError) as caught:
        load_task(path)
    assert_error_names(caught, path, "SyntaxError", f"line {find_line_number(path, 'def loss')}")


def test_tasks_with_the_same_file_name_stay_separate(tmp_path: Path):
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    first = task(tmp_path / "a", "def metrics(output, target): return {'which': 1}")
    second = task(tmp_path / "b", "def metrics(output, target): return {'which': 2}")
    placeholder = torch.zeros(1)
    assert first.metrics(placeholder, placeholder) == {"which": 1.0}
    assert second.metrics(placeholder, placeholder) == {"which": 2.0}


# The task's functions.


def test_initial_weights_depend_only_on_the_seed(tmp_path: Path):
    loaded = task(tmp_path)
    torch.manual_seed(5)
    first = loaded.model(1).weight
    torch.manual_seed(6)
    assert torch.equal(first, loaded.model(1).weight)
    assert not torch.equal(first, loaded.model(2).weight)


def test_model_must_return_a_module(tmp_path: Path):
    loaded = task(tmp_path, "def model(): return {'weight': 1}")
    with pytest.raises(TaskError) as caught:
        loaded.model(0)
    assert_error_names(caught, loaded.path, "model() returned dict, expected a torch.nn.Module")


@pytest.mark.parametrize("model", ["Flatten()", "Embedding(0, 2)", "Linear(2, 2).requires_grad_(False)"])
def test_a_model_must_have_weights_to_train(tmp_path: Path, model: str):
    loaded = task(tmp_path, f"import torch\n\ndef model(): return torch.nn.{model}")
    with pytest.raises(TaskError) as caught:
        loaded.model(0)
    assert_error_names(caught, loaded.path, "model() has no weights to train, expected at least one floating parameter")


def test_model_error_has_its_line(tmp_path: Path):
    loaded = task(tmp_path, "def model():\n    raise ValueError('no such layer')")
    with pytest.raises(TaskError) as caught:
        loaded.model(0)
    assert_error_names(caught, loaded.path, "model() raised ValueError: no such layer", at="raise ValueError")


def test_data_error_has_its_line_and_arguments(tmp_path: Path):
    loaded = task(tmp_path)
    with pytest.raises(TaskError) as caught:
        loaded.data("/no/such/file", "train")
    assert_error_names(
        caught, loaded.path, "data('/no/such/file', 'train') raised FileNotFoundError", at="with np.load"
    )


def test_missing_split_is_none(tmp_path: Path):
    loaded = task(tmp_path)
    assert loaded.data(str(write_data(tmp_path / "own.npz", validation=0)), "validation") is None


@pytest.mark.parametrize("returned", ["iter([])", "3", "{1, 2}", "(pair for pair in [])"])
def test_data_must_return_a_dataset_with_a_length(tmp_path: Path, returned: str):
    loaded = task(tmp_path, f"def data(source, split): return {returned}")
    with pytest.raises(TaskError) as caught:
        loaded.data("x", "train")
    assert_error_names(caught, loaded.path, "expected a torch Dataset with a length")


@pytest.mark.parametrize(
    ("returned", "description"),
    [
        ("(torch.ones(5, 2), torch.ones(5))", "a tensor of shape (5, 2)"),
        ("[{'inputs': torch.ones(2), 'targets': 1}]", "a dict"),
        ("[(torch.ones(2), torch.ones(2), 1)]", "(a tensor of shape (2,), a tensor of shape (2,), an int)"),
        ("[('once upon a time', 1)]", "(a str, an int)"),
        ("[((torch.ones(2), 'a note'), 1)]", "((a tensor of shape (2,), a str), an int)"),
    ],
)
def test_malformed_example_is_described_without_its_values(tmp_path: Path, returned: str, description: str):
    loaded = task(tmp_path, f"def data(source, split): return {returned}")
    with pytest.raises(TaskError) as caught:
        loaded.data("x", "train")
    assert_error_names(
        caught, loaded.path, f"data('x', 'train') gave a first example of {description}, expected a pair"
    )


@pytest.mark.parametrize("where", ["exit(0)", "def model(): exit(0)"])
def test_exit_becomes_a_task_error(tmp_path: Path, where: str):
    path = write_task(tmp_path, where)
    with pytest.raises(TaskError) as caught:
        load_task(path).model(0)
    assert_error_names(caught, path, "raised SystemExit: 0", at="exit(0)")


def test_a_plain_list_of_pairs_is_a_dataset(tmp_path: Path):
    loaded = task(tmp_path, "def data(source, split): return [(torch.ones(2), 1)] * 5")
    assert len(loaded.data("x", "train")) == 5
    assert len(loaded.data("x", "train", limit=3)) == 3
    losses = fit(loaded, loaded.model(0), loaded.data("x", "train"), TRAINING, seed=0, epochs=1, device="cpu").losses
    assert losses[0] > 0


def test_limit_keeps_the_first_examples(tmp_path: Path):
    loaded = task(tmp_path)
    source = str(write_data(tmp_path / "own.npz", examples=12))
    everything = loaded.data(source, "train")
    for limit, length in ((5, 5), (12, 12), (13, 12), (None, 12)):
        dataset = loaded.data(source, "train", limit)
        assert len(dataset) == length
        for index in range(length):
            inputs, _ = dataset[index]
            expected_inputs, _ = everything[index]
            assert torch.equal(inputs, expected_inputs)


def test_default_and_custom_loss_and_metrics(tmp_path: Path):
    output = torch.tensor([[2.0, 0.0], [0.0, 1.0], [1.0, 0.0]])
    target = torch.tensor([0, 0, 0])
    plain = task(tmp_path)
    assert not plain.has_own_loss
    assert torch.equal(plain.loss(output, target), torch.nn.functional.cross_entropy(output, target))
    assert plain.metrics(output, target) == {"accuracy": 2 / 3}
    custom = task(
        tmp_path,
        """
        def loss(output, target):
            return output.sum()

        def metrics(output, target):
            return {"error": np.float32(0.25), 3: torch.tensor(1.5)}
        """,
    )
    assert custom.has_own_loss
    assert custom.loss(output, target) == 4
    assert custom.metrics(output, target) == {"error": 0.25, "3": 1.5}


# Errors during training.


def test_loss_error_has_its_line(tmp_path: Path):
    loaded = task(tmp_path, "def loss(output, target):\n    return output.no_such_method()")
    with pytest.raises(TaskError) as caught:
        fit(loaded, loaded.model(0), EXAMPLES, TRAINING, seed=0, epochs=1, device="cpu")
    assert_error_names(caught, loaded.path, "loss() raised AttributeError", at="no_such_method")


def test_forward_error_becomes_a_task_error(tmp_path: Path):
    loaded = task(tmp_path, "def model(): return torch.nn.Linear(7, 3)")
    with pytest.raises(TaskError) as caught:
        fit(loaded, loaded.model(0), EXAMPLES, TRAINING, seed=0, epochs=1, device="cpu")
    assert_error_names(caught, loaded.path, "training raised RuntimeError", "shapes cannot be multiplied")


def test_dataset_error_has_its_line(tmp_path: Path):
    loaded = task(
        tmp_path,
        """
        class Rows:
            def __len__(self):
                return 6

            def __getitem__(self, index):
                if index == 3:
                    raise OSError("bad sector")
                return torch.zeros(2), 0

        def data(source, split):
            return Rows()
        """,
    )
    with pytest.raises(TaskError) as caught:
        fit(loaded, loaded.model(0), loaded.data("x", "train"), TRAINING, seed=0, epochs=1, device="cpu")
    assert_error_names(caught, loaded.path, "training raised OSError: bad sector", at="raise OSError")


@pytest.mark.parametrize(
    ("loss", "what"), [("0.5", "a float"), ("output", "a tensor of shape (4, 3)"), ("None", "a NoneType")]
)
def test_non_scalar_loss_is_refused(tmp_path: Path, loss: str, what: str):
    loaded = task(tmp_path, f"def loss(output, target): return {loss}")
    with pytest.raises(TaskError) as caught:
        fit(loaded, loaded.model(0), EXAMPLES, TRAINING, seed=0, epochs=1, device="cpu")
    assert_error_names(caught, loaded.path, f"loss() returned {what}, expected one number: the mean of the batch")


def test_default_loss_error_suggests_a_custom_loss(tmp_path: Path):
    loaded = task(tmp_path)
    regression_rows = TensorDataset(torch.randn(6, 2), torch.zeros(6))
    with pytest.raises(TaskError) as caught:
        fit(loaded, loaded.model(0), regression_rows, TRAINING, seed=0, epochs=1, device="cpu")
    assert_error_names(caught, loaded.path, "cross entropy, the loss of a task without loss(output, target), raised")


def test_metrics_error_has_its_line(tmp_path: Path):
    loaded = task(tmp_path, "def metrics(output, target):\n    return {'auc': 1 / 0}")
    with pytest.raises(TaskError) as caught:
        evaluate(loaded, loaded.model(0), EXAMPLES, "cpu")
    assert_error_names(caught, loaded.path, "metrics() raised ZeroDivisionError", at="1 / 0")


@pytest.mark.parametrize("returned", ["0.5", "[1]", "{'auc': 'high'}", "{'auc': torch.ones(2)}", "None"])
def test_malformed_metrics_are_refused(tmp_path: Path, returned: str):
    loaded = task(tmp_path, f"def metrics(output, target): return {returned}")
    with pytest.raises(TaskError) as caught:
        evaluate(loaded, loaded.model(0), EXAMPLES, "cpu")
    assert_error_names(caught, loaded.path, "metrics() ")


@pytest.mark.parametrize(
    ("output", "target"),
    [((6, 1), (6, 1)), ((6, 1), (6,)), ((6,), (6,)), ((6, 3), (6, 3)), ((6, 3), (6, 1)), ((6, 3, 4), (6, 3))],
)
def test_default_accuracy_requires_class_targets(tmp_path: Path, output: tuple[int, ...], target: tuple[int, ...]):
    loaded = task(tmp_path)
    with pytest.raises(TaskError) as caught:
        loaded.metrics(torch.zeros(output), torch.zeros(target))
    assert_error_names(caught, loaded.path, "has no metrics()", str(output), str(target), "add metrics(output, target)")


def test_default_accuracy_supports_segmentation(tmp_path: Path):
    output = torch.zeros(2, 3, 4, 4)
    output[:, 1] = 1
    assert task(tmp_path).metrics(output, torch.ones(2, 4, 4, dtype=torch.long)) == {"accuracy": 1.0}


def test_empty_split_cannot_be_evaluated(tmp_path: Path):
    loaded = task(tmp_path)
    empty = TensorDataset(torch.zeros(0, 2), torch.zeros(0, dtype=torch.long))
    with pytest.raises(TaskError) as caught:
        evaluate(loaded, loaded.model(0), empty, "cpu")
    assert_error_names(caught, loaded.path, "no examples")


def test_sample_task_does_not_import_fedbucket():
    assert not re.search(r"^(from|import) (client|exchange|aggregator|fedbucket)", TASK, re.MULTILINE)
