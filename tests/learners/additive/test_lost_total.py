"""A private model of an amount refuses to predict if the fit has clipped much of the total."""

import numpy as np
import pandas as pd
import pytest

from fedbucket.learners.additive.table_model import load_additive
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.model_file import TableModelFile
from tests.support.data.site_tables import draft_study
from tests.support.learners.drafted_fits import run_draft

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::UserWarning")]
ROWS = 3000
SIZES = pd.DataFrame({"size": np.random.default_rng(0).normal(100, 20, ROWS).round()})


def fit_models(folder, share, draw_others):
    generator = np.random.default_rng(1)
    is_large = generator.random(ROWS) < share
    rows = SIZES.assign(cost=np.where(is_large, generator.lognormal(6.3, 0.9, ROWS), draw_others(generator)).round(2))
    settings = draft_study(folder, [rows[start::3] for start in range(3)], target="cost").settings
    assert settings.table.has_log_link
    for seed in range(6):
        state = run_draft(settings, folder, seed)
        yield load_additive(TableModelFile(settings.table, state, privacy=""), "the model"), rows.cost.sum()


def test_a_rare_amount_is_about_right_or_refused(tmp_path):
    refusals = 0
    for model, total in fit_models(tmp_path, 0.03, lambda _: 0.0):
        if "cannot predict" not in str(model.warnings):
            assert model.predict(SIZES).sum() > 0.7 * total
            continue
        refusals += 1
        with pytest.raises(TaskError, match="cannot predict"):
            model.at_site("site0").predict(SIZES)
    assert refusals > 0


def test_amounts_of_two_sizes_are_predicted(tmp_path):
    for model, total in fit_models(tmp_path, 0.4, lambda generator: generator.uniform(0.01, 0.1, ROWS)):
        assert model.predict(SIZES).sum() == pytest.approx(total, rel=0.25)
