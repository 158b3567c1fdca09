"""A private model of an amount refuses to predict if the fit has clipped much of the total."""

import numpy as np
import pandas as pd
import pytest

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.table_models.additive.table_model import load_additive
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


@pytest.fixture(scope="module")
def sound_fit(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sound")
    rows = SIZES.assign(cost=np.random.default_rng(1).lognormal(6.3, 0.9, ROWS).round(2))
    settings = draft_study(folder, [rows[start::3] for start in range(3)], target="cost").settings
    return settings.table, run_draft(settings, folder)


def predict_with(sound_fit, changes):
    table, state = sound_fit
    return load_additive(TableModelFile(table, state | changes, privacy=""), "the model").predict(SIZES)


@pytest.mark.parametrize("changes", [{"level.last_factor": np.array([2.0])}, {"level.completed": np.zeros(1)}])
def test_a_private_model_whose_mean_has_not_settled_is_refused(sound_fit, changes):
    with pytest.raises(TaskError, match="calibrate its mean"):
        predict_with(sound_fit, changes)


def test_held_out_errors_beyond_a_quarter_of_the_total_are_refused(sound_fit):
    _, state = sound_fit

    def scale_held_out_predictions(factor):
        return {"evaluation.totals": state["evaluation.totals"] * [1, factor, 1, 1, 1, 1]}

    assert predict_with(sound_fit, scale_held_out_predictions(1.5)).min() > 0  # a tenth of all rows' total
    with pytest.raises(TaskError, match="held-out rows alone"):
        predict_with(sound_fit, scale_held_out_predictions(3.5))
