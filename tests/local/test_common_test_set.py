"""The common test file in local.toml is checked like a site's file, and its format is declared in a [file] section."""

import json

import pytest

import fedbucket
from fedbucket.local.simulator import Simulator
from fedbucket.protocol.errors import FedbucketError
from tests.support.learners.table_studies import rows, write_study, write_table

pytestmark = pytest.mark.lengthy


def write_local_study(folder, model):
    """Write a study with the same test rows twice: clean.csv, and own.csv with a title, other units and German."""
    study = write_study(folder / "study", model, "binary", count=400)
    settings = study / "federation.toml"
    settings.write_text(settings.read_text().replace("[table]\n", "[table]\nversion = 2\n"))
    clean = list(rows(200, seed=7))
    write_table(study / "clean.csv", clean)
    german = {"yes": "ja", "no": "nein"}
    site_rows = [
        [row_id, age * 4, dose, ward, seen, german[outcome]] for row_id, age, dose, ward, seen, outcome in clean
    ]
    site_file = write_table(study / "own.csv", site_rows)
    site_file.write_text("Export of 2026\n\n" + site_file.read_text())
    return study


def run_with(study, local):
    """Run the study with `local` as its local.toml. Return the model's scores on the test set, whose key is empty."""
    (study / "local.toml").write_text(local)
    (study / "run/comparison.json").unlink(missing_ok=True)
    fedbucket.run(study, out=study / "run", baselines=False, quiet=True)
    return json.loads((study / "run/comparison.json").read_text())["federated"][""]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("model", ["additive", "logistic"])
def test_test_file_needs_its_declaration(tmp_path, model, monkeypatch):
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)
    study = write_local_study(tmp_path, model)
    with pytest.raises(FedbucketError, match=r"(?s)local\.toml, test.*file\.columns\.outcome.*title_lines = ") as error:
        run_with(study, 'test = "own.csv"')
    assert "client.toml" not in str(error.value)
    assert not list(study.glob("run/**/*.safetensors"))
    clean = run_with(study, 'test = "clean.csv"')
    with pytest.raises(FedbucketError, match="would be misread"):  # also when the run is resumed
        run_with(study, 'test = "own.csv"')
    declared = """test = "own.csv"
[file]
title_lines = 2
columns = { age = { factor = 0.25 }, outcome = { levels = { ja = "yes", nein = "no" } } }
"""
    assert run_with(study, declared) == clean
