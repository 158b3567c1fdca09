"""`python -m examples.loans` divides 1,000 loans, of which 300 are bad, among lenders and learns to predict them."""

import json
import subprocess
import sys

import pytest

from examples.loans.__main__ import SPLITS, partition_data
from tests.support.checkout import ROOT
from tests.support.patience import WAIT_TIMEOUT


@pytest.mark.parametrize("split", SPLITS)
def test_every_loan_goes_to_one_lender_or_to_the_test_set(split):
    clients, test = partition_data(0, split)
    parts = [*clients.values(), test]
    assert sum(map(len, parts)) == 1000
    assert sum(part.targets.sum() for part in parts) == 300
    assert test.inputs.shape[1] == 43  # the number of inputs of the model in task.py


@pytest.mark.slow
def test_the_example_learns_which_loans_go_bad(tmp_path):
    command = [sys.executable, "-m", "examples.loans", "--no-privacy", "--out", tmp_path]
    subprocess.run(command, cwd=ROOT, check=True, timeout=WAIT_TIMEOUT)
    assert json.loads((tmp_path / "summary.json").read_text())["metrics"]["federated"]["auc"] > 0.7
