"""`check` and `approve` run the preflight of `run`, before anything is reserved.

The preflight is a trial of a study's task on the member's own machine.
"""

import json

import pytest

from fedbucket.client.consortium.approvals import find_approval
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.task_files import read_task_files
from tests.support.neural.task_file import TORCH_TASK
from tests.support.studies.member_folders import PRIVACY, TABLE, MemberFolders, run, text

pytestmark = pytest.mark.lengthy

# Two losses that per-example privacy cannot use, because they do not treat each row of a batch separately.
WEIGHTED = "loss = torch.nn.CrossEntropyLoss(torch.tensor([1.0, 19.0]))\n"
COX = "def loss(output, target):\n    return (output[:, 0].logcumsumexp(0) - output[:, 0]).mean()\n"
NUMPY_TASK = """
import numpy as np

def initial_weights():
    return {"w": np.zeros(2)}

def train(weights, source, config):
    return {"w": weights["w"] + STEP}
"""
# A NumPy task can protect only a whole client. The members' budgets are per row, so approval needs `--other-budget`.
PER_CLIENT = PRIVACY | {"unit": "client"}


def propose(root, source, privacy=PRIVACY, table=None):
    """Propose a study with a task that "alder" has installed."""
    grove = MemberFolders(root)
    task = root / "alder/tasks/task.py"
    task.parent.mkdir()
    task.write_text(source)
    grove.start(terms={"task_sha256": sha256(task.read_bytes())}, task=task, privacy=privacy, table=table)
    return grove


def check(grove):
    result = run("check", grove.file("alder"), "--json")
    report = json.loads(result.stdout)
    assert result.exit_code == (0 if report["fits"] else 1)
    return report


@pytest.mark.parametrize(
    ("loss", "reason"), [(WEIGHTED, "class weights"), (COX, "compare rows")], ids=["weights", "cox"]
)
def test_unsuitable_loss_is_refused_before_reservation(tmp_path, loss, reason):
    grove = propose(tmp_path, TORCH_TASK + loss)
    report = check(grove)
    assert report["fits"] is False
    assert report["preflight"]["outcome"] == "refused"
    assert reason in text(run("check", grove.file("alder")))
    refused = grove.approve("alder", "--unchecked-data")
    assert refused.exit_code == 1
    assert reason in text(refused)
    assert find_approval(grove.member("alder"), "grove.first") is None
    assert grove.reservations("alder") == []
    assert grove.approve("alder", "--decline", "task").exit_code == 0


def test_task_is_checked_even_if_the_table_fits(tmp_path):
    source = BUILT_IN["table"].read_text() + "\nimport torch\n" + WEIGHTED
    grove = propose(tmp_path, source, table=TABLE | {"model": "logistic"})
    report = check(grove)
    assert report["fits"] is False
    assert report["problems"] == []  # the table has none
    assert report["preflight"]["outcome"] == "refused"
    assert "class weights" in text(grove.approve("alder"))
    assert grove.reservations("alder") == []


def test_valid_task_passes_with_clean_json(tmp_path):
    grove = propose(tmp_path, TORCH_TASK)
    assert check(grove)["preflight"]["outcome"] == "passed"
    assert json.loads(grove.approve("alder", "--json").stdout)["checks"]["preflight"] == "passed"
    assert len(grove.reservations("alder")) == 1


@pytest.mark.parametrize(("step", "outcome"), [(1, "passed"), (0, "refused")])
def test_a_numpy_task_must_change_its_weights(tmp_path, step, outcome):
    grove = propose(tmp_path, f"{NUMPY_TASK}STEP = {step}\n", PER_CLIENT)
    assert check(grove)["preflight"]["outcome"] == outcome
    approval = grove.approve("alder", "--other-budget", "5")
    if outcome == "passed":
        assert approval.exit_code == 0
    else:
        assert approval.exit_code != 0


def test_review_warns_of_excessive_noise(tmp_path):
    grove = propose(tmp_path, NUMPY_TASK.replace("zeros(2)", "zeros(5000)") + "STEP = 1\n", PER_CLIENT)
    assert "Nothing will be learned" in text(grove.approve("alder", "--other-budget", "5"))


def test_missing_library_does_not_block_approval(tmp_path):
    source = NUMPY_TASK.replace('    return {"w": weights', '    import only_in_the_function\n    return {"w": weights')
    grove = propose(tmp_path, source, PER_CLIENT)
    report = check(grove)
    # `check` cannot confirm an untried task. `approve` accepts it, because the deployed function may have the library.
    assert report["fits"] is False
    assert report["preflight"]["outcome"] == "not run"
    result = grove.approve("alder", "--other-budget", "5")
    assert result.exit_code == 0
    assert "The task was not tried" in text(result)
    assert "only_in_the_function" in text(result)


@pytest.mark.parametrize(("scale", "outcome"), [("1", "passed"), ("float('nan')", "refused")])
def test_preflight_checks_a_task_folder(tmp_path, scale, outcome):
    grove = MemberFolders(tmp_path)
    task = tmp_path / "alder/tasks/mine"
    task.mkdir(parents=True)
    (task / "units.py").write_text(f"SCALE = {scale}\n")
    (task / "task.py").write_text("from units import SCALE\n" + TORCH_TASK.replace(".float()", ".float() * SCALE"))
    grove.start(terms={"task_sha256": read_task_files(task).sha256}, task=task, privacy=PRIVACY, table=None)
    assert check(grove)["preflight"]["outcome"] == outcome
    grove.approve("alder")
    expected_reservations = 1 if outcome == "passed" else 0
    assert len(grove.reservations("alder")) == expected_reservations
