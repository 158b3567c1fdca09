"""An estimator that any release has pickled converts, and predicts the same."""

import json
import pickle
import pickletools
import subprocess
import sys

import joblib
import numpy as np
import pytest
from click.testing import CliRunner

import fedbucket
from fedbucket.convert_estimator import main
from tests.compatibility.make_fixtures import COMMITS, open_fixture
from tests.compatibility.pickled_estimators import predict

# The fixtures hold pipelines of the scikit-learn of their time, which warns of another version.
pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore:Trying to unpickle estimator")]

FIRST_COMMIT = "26c7432b"  # 0.4.0
LAST_COMMIT = "9effcb08d"  # 0.12.0; later pickles need no conversion


def unpack(commit, folder):
    with open_fixture(f"{commit}/estimators") as archive:
        archive.extractall(folder)
    return json.loads((folder / "printed.json").read_text())


def convert(old):
    new = old.with_suffix(".new")
    result = CliRunner().invoke(main, [str(old), str(new)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return new


def list_texts(file):
    return {argument for _, argument, _ in pickletools.genops(file.read_bytes()) if isinstance(argument, str)}


@pytest.mark.parametrize("commit", COMMITS[COMMITS.index(FIRST_COMMIT) : COMMITS.index(LAST_COMMIT) + 1])
def test_converted_estimators_predict_the_same(commit, tmp_path):
    predictions = unpack(commit, tmp_path)
    assert {"private", "regressor", "glm", "trees", "from-model"} <= predictions.keys()
    for name, expected in predictions.items():
        new = convert(tmp_path / f"{name}.pickle")
        estimator = pickle.loads(new.read_bytes())  # noqa: S301
        np.testing.assert_allclose(predict(estimator), expected, rtol=1e-9, err_msg=name)
        assert [text for text in list_texts(new) if text.startswith("fedbucket.")] == []

    private = joblib.load(tmp_path / "private.new")
    assert "AUC" in str(private.result_)
    assert "comparison" not in private.result_.tables
    assert "comparison" in joblib.load(tmp_path / "regressor.new").result_.tables

    pipeline, unfitted, *scorers = joblib.load(convert(tmp_path / "nested.joblib"))
    np.testing.assert_allclose(predict(pipeline), predictions["private"], rtol=1e-9)
    assert unfitted.get_params() == fedbucket.FederatedRegressor(epsilon=2.0).get_params()
    assert list(map(repr, scorers)) == ([] if commit == FIRST_COMMIT else ["SiteScorer('r2')"])


def test_conversion_removes_the_exact_figures_of_the_first_release(tmp_path):
    unpack(FIRST_COMMIT, tmp_path)
    old = tmp_path / "private.pickle"
    assert "exact_rows" in list_texts(old)
    assert "exact_rows" not in list_texts(convert(old))


def test_the_command_converts_an_old_pickle(tmp_path):
    unpack(LAST_COMMIT, tmp_path)
    old = tmp_path / "private.pickle"
    command = "python -m fedbucket.convert_estimator"
    with pytest.raises(ModuleNotFoundError, match="fedbucket"):
        joblib.load(old)
    subprocess.run([sys.executable, *command.split()[1:], old, tmp_path / "new"], check=True, capture_output=True)
    assert joblib.load(tmp_path / "new").classes_.tolist() == [False, True]


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"age,died\n", "expected a file from pickle or joblib"),
        (pickle.dumps([1]), "holds no FederatedClassifier"),
        (None, "needs no conversion"),
    ],
    ids=["text", "other pickle", "current"],
)
def test_another_file_is_refused(tmp_path, content, problem):
    (tmp_path / "old").write_bytes(content or pickle.dumps(fedbucket.FederatedRegressor()))
    result = CliRunner().invoke(main, [str(tmp_path / "old"), str(tmp_path / "new")])
    assert result.exit_code == 1
    assert problem in result.output
    assert not (tmp_path / "new").exists()


def test_no_file_is_replaced(tmp_path):
    unpack(LAST_COMMIT, tmp_path)
    old = tmp_path / "private.pickle"
    content = old.read_bytes()
    result = CliRunner().invoke(main, [str(old), str(old)])
    assert result.exit_code == 1
    assert old.read_bytes() == content
