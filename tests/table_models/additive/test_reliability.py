"""The warnings of a model that noise or clipping has distorted.

`classes=0` means that the target is numeric.
"""

from dataclasses import replace

import numpy as np
import pytest

from fedbucket.protocol.notices import Notice
from fedbucket.table_models.additive.kind import AdditiveKind
from fedbucket.table_models.additive.methods import estimate_study_noise
from tests.support.data.tables import columns_of, schema, table_settings
from tests.support.learners.additive_sites import draw, fit_sites


def list_codes(subject):
    return [notice.code for notice in subject.notices]


def fit_target(transform, **options):
    """Return a model of the transformed target, and the ratio of its mean prediction to the mean outcome.

    The fit is private by default. With `noise_sd=0`, it neither adds noise nor clips.
    """
    values = draw(2000, 0, classes=0).values
    rows = columns_of(**{**values, "y": transform(values["y"])})
    model, _ = fit_sites({"a": rows}, classes=0, **options)
    return model, model.predictor.outputs(rows.values).mean() / rows.values["y"].mean()


@pytest.mark.parametrize(
    ("transform", "direction"),
    [(np.exp, "too low"), (lambda y: -np.exp(y), "too high"), (lambda y: np.where(y > 2.5, y, 0.0), "too low")],
    ids=["costs", "losses", "mostly zero"],
)
def test_clipped_tail_warns_and_withholds_the_average(transform, direction):
    model, ratio = fit_target(transform)
    assert ratio < 0.8  # the predictions are too close to 0, which for a negative target means too high
    with pytest.warns(UserWarning, match=direction):
        model.at_site("a").predict({"age": [0], "dose": [0], "noise": [0], "ward": ["a"]})
    assert model.averages is None


@pytest.mark.parametrize(("transform", "noise_sd"), [(lambda y: y + 2, 1.3), (np.exp, 0.0)])
def test_unbiased_model_has_no_clipping_warning(transform, noise_sd):
    model, ratio = fit_target(transform, noise_sd=noise_sd)
    assert ratio == pytest.approx(1, abs=0.1)
    assert "clipped-values" not in list_codes(model)


def test_average_is_withheld_if_the_range_misses_a_tail():
    model, _ = fit_sites({"a": draw(2000, 0, classes=0, level=5, interaction=1)}, classes=0, pair_rounds=5)
    assert model.averages == pytest.approx([5], abs=0.3)
    ranges = model.predictor.ranges.copy()
    ranges[-1, 1] = 5  # end the target's range at its mean
    assert replace(model, predictor=replace(model.predictor, ranges=ranges)).averages is None


@pytest.mark.lengthy
@pytest.mark.parametrize("classes", [0, 2, 4])
@pytest.mark.parametrize(("noise_sd", "warns"), [(5, False), (35, True)])
def test_a_model_file_warns_of_too_few_rows_for_its_noise(classes, noise_sd, warns):
    model, state = fit_sites({"a": draw(500, 0, classes)}, classes, noise_sd)
    assert estimate_study_noise(model.table, state) == pytest.approx(noise_sd, rel=0.25)
    has_warning = "excess-noise" in list_codes(model)
    assert has_warning == warns


@pytest.mark.parametrize(("examples", "limits", "warns"), [(5, None, True), (800, None, False), (5, [0, 99], False)])
def test_settings_warn_of_excess_noise(examples, limits, warns):
    """The warning concerns ranges that are learned from too few rows, so it does not apply to a declared range."""
    settings = table_settings(examples=examples, table=schema({"age": {"kind": "numeric", "range": limits}}))
    has_warning = "excess-noise" in list_codes(AdditiveKind(settings).describe())
    assert has_warning == warns


@pytest.mark.parametrize(("noise_sd", "warns"), [(1.3, True), (0.0, False)])
def test_private_model_warns_after_a_void_evaluation(noise_sd, warns):
    def miss_the_evaluation(round_, kind):
        return ["a"] if kind == "evaluation" else []

    model, _ = fit_target(np.exp, noise_sd=noise_sd, absent=miss_the_evaluation)
    assert "not been evaluated" in model.evaluation.withheld
    has_warning = "unchecked-fit" in list_codes(model)
    assert has_warning == warns


@pytest.mark.lengthy
@pytest.mark.parametrize("code", ["not-converged", "unfinished", "unchecked-fit", "no-better-than-constant"])
def test_predict_repeats_a_warning_about_the_fit(code):
    model, _ = fit_target(lambda y: y)
    model = replace(model.at_site("a"), notices=(Notice(code, "The fit is unreliable."),))
    with pytest.warns(UserWarning, match="The fit is unreliable"):
        model.predict({"age": [0], "dose": [0], "noise": [0], "ward": ["a"]})
