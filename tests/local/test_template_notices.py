"""A local run of a task says when its test set or its baselines could mislead."""

import re

import pytest

from tests.support.ui.clinic_folder import change, clinic, run_cli  # noqa: F401

# A model that is personalised on one strain does worse on these held-out rows.
HOLD_OUT_ALL_STRAINS = """
read_own = data

def data(source, split):
    if split == "validation":
        return read_own(str(Path(source).with_name("test.csv")), "test")
    return read_own(source, split)
"""


@pytest.mark.parametrize("has_own_data", [False, True])
def test_the_templates_test_set_is_named_beside_other_data(clinic, run_cli, has_own_data):  # noqa: F811
    if has_own_data:
        file = clinic / "data/hospital-a.csv"
        file.write_text("".join(file.read_text().splitlines(keepends=True)[:-1]))
    output = run_cli("run", clinic / "federation.toml", status=0)
    assert ("the template's made-up rows" in output) == has_own_data
    assert "may overfit" not in output


@pytest.mark.slow
@pytest.mark.lengthy
def test_baselines_with_fixed_settings_are_called_untuned(clinic, run_cli):  # noqa: F811
    change(clinic / "local.toml", "baselines = false", "baseline_train = { learning_rate = 1e-6 }")
    # The template's test set is recognised by these words in local.toml.
    change(clinic / "local.toml", "made-up rows", "admissions")
    output = run_cli("run", clinic / "federation.toml", status=0)
    assert "may overfit" in output
    assert "made-up" not in output


@pytest.mark.slow
def test_a_loss_from_personalising_is_stated(tmp_path, run_cli):  # noqa: F811
    run_cli("new", tmp_path / "strains", "--epsilon", "4", "--rounds", "20", status=0)
    with (tmp_path / "strains/task.py").open("a") as task:
        task.write(HOLD_OUT_ALL_STRAINS)
    output = run_cli("run", tmp_path / "strains/federation.toml", "--out", tmp_path / "run", status=0)
    federated, personalized = re.search(r"own held-out rows\s+([\d.]+)\s%\s+([\d.]+)\s%", output).groups()
    assert float(personalized) <= float(federated) - 5
    assert "constant baseline was fitted to the scored rows" in (tmp_path / "run/report.html").read_text("utf-8")
