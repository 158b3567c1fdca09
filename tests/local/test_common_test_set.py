"""The test file of local.toml is declared and checked like a site's file."""

import json

import pytest

import fedbucket
from fedbucket.local.simulator import Simulator
from fedbucket.protocol.errors import FedbucketError
from tests.support.learners.table_studies import rows, write_study, write_table

pytestmark = pytest.mark.lengthy


def write_local_study(folder, model):
    study = write_study(folder / "study", model, "binary", count=400)
    settings = study / "federation.toml"
    settings.write_text(settings.read_text().replace("[table]\n", "[table]\nversion = 2\n"))
    clean = list(rows(200, seed=7))
    write_table(study / "clean.csv", clean)
    own = [[*row[:1], row[1] * 4, *row[2:5], {"yes": "ja", "no": "nein"}[row[5]]] for row in clean]
    (study / "own.csv").write_text("Export of 2026\n\n" + write_table(study / "own.csv", own).read_text())
    return study


def run_with(study, local):
    (study / "local.toml").write_text(local)
    (study / "run/comparison.json").unlink(missing_ok=True)
    fedbucket.run(study, out=study / "run", baselines=False, quiet=True)
    return json.loads((study / "run/comparison.json").read_text())["federated"][""]


@pytest.mark.parametrize("model", ["additive", "logistic"])
def test_a_test_file_is_refused_until_it_is_declared_and_then_scores_like_a_clean_one(tmp_path, model, monkeypatch):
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
