"""The draft in `examples/diabetes` runs as it is."""

import json

import numpy as np
import pytest

import fedbucket
from tests.support.checkout import ROOT


@pytest.mark.slow
@pytest.mark.lengthy
def test_the_example_predicts_better_than_the_mean(tmp_path):
    fedbucket.run(ROOT / "examples/diabetes", out=tmp_path / "run", simulate=True, quiet=True)
    sites = json.loads((tmp_path / "run/summary.json").read_text())["by_client"].values()
    scores = [site["metrics"]["federated"]["r2"] for site in sites]
    assert np.average(scores, weights=[site["rows"] for site in sites]) > 0.1
