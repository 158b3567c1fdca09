"""A private network cuts an amount to its range, so `new` names the additive model instead."""

import numpy as np
import pandas as pd
import pytest

import fedbucket

RANDOM = np.random.default_rng(0)
ROWS = pd.DataFrame(
    {
        "site": ["north", "south", "west"] * 100,
        "age": RANDOM.integers(20, 90, 300),
        "cost": RANDOM.lognormal(4, 2, 300).round(2),
        "pressure": RANDOM.normal(120, 10, 300).round(1),
    }
)


@pytest.mark.parametrize("model", ["mlp", "linear"])
def test_an_amount_is_refused(model):
    with pytest.raises(fedbucket.FedbucketError, match="additive"):
        fedbucket.new(ROWS, site="site", target="cost", model=model)


@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize("options", [{"target": "pressure"}, {"link": "identity"}, {"privacy": False}], ids=str)
def test_other_studies_are_drafted(options):
    assert fedbucket.new(ROWS, site="site", model="mlp", **{"target": "cost"} | options).settings.table.model == "mlp"
