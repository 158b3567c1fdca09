import tempfile

import numpy as np
import pandas as pd
import pytest


@pytest.fixture
def frame():
    """900 patients of three hospitals. The risk of death rises with age, falls with treatment, and differs by site."""
    rng = np.random.default_rng(3)
    rows = 900
    site = rng.integers(3, size=rows)
    age = rng.normal(60, 10, rows).round(1)
    treated = rng.random(rows) < 0.5
    log_odds = (age - 60) / 6 - treated + site / 2
    risk = 1 / (1 + np.exp(-log_odds))
    hospital = np.array(["São Paulo", "St. Mary's", "Zürich"])[site]
    died = (rng.random(rows) < risk).astype(int)
    return pd.DataFrame({"age": age, "treated": treated, "died": died, "hospital": hospital})


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    """The folder for temporary files, beside an empty working directory."""
    for name in ("work", "scratch"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "scratch"))
    return tmp_path / "scratch"
