"""From files to predictions, for two sites whose outcome rates differ widely and whose inputs interact."""

import io

import lxml.html
import numpy as np
import onnxruntime
import pandas as pd
import pytest

from fedbucket.protocol.settings import read_federation
from tests.support.studies.member_folders import run, text

pytestmark = pytest.mark.lengthy


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("unequal")
    generator = np.random.default_rng(6)
    for site, intercept in (("hill", -3.5), ("port", -0.5)):
        age = generator.normal(60, 10, 4000).round(1)
        is_in_second_ward = generator.random(4000) < 0.5
        # Age has opposite effects in the two wards. The ward's name "<b>" tests that the report escapes HTML.
        age_effect = np.where(is_in_second_ward, 0.1, -0.1)
        log_odds = intercept + age_effect * (age - 60)
        died = log_odds + generator.logistic(size=4000) > 0
        columns = {"age": age, "ward": np.where(is_in_second_ward, "<b>", "a"), "died": np.where(died, "yes", "no")}
        pd.DataFrame(columns).to_csv(folder / f"{site}.csv", index=False)
    return folder


def create(folder, name, *options):
    return run("new", folder / name, "--from", folder / "hill.csv", folder / "port.csv", *options)


def fit(folder, name, *options):
    created = create(folder, name, *options)
    assert created.exit_code == 0, created.output
    return text(
        run("run", folder / name / "federation.toml", "--simulate", "--no-baselines", "--out", folder / name / "out")
    )


@pytest.fixture(scope="module")
def output(folder):
    """Fit the default model into default/out, and return what the command printed.

    Some tests request this fixture only because they need that folder.
    """
    return fit(folder, "default", "--target", "died")


def test_predict_and_onnx_apply_the_site_effect(folder, output):
    model = folder / "default/out"
    rows = pd.read_csv(folder / "hill.csv")
    for client_option in ([], ["--client", folder / "default/clients/hill.toml"]):
        scored = run("predict", model, folder / "hill.csv", *client_option)
        exported = run("export", model, "--to", "onnx", "--out", folder / "model.onnx", *client_option)
        risks = pd.read_csv(io.StringIO(scored.stdout)).probability_yes.to_numpy()
        observed_rate = (rows.died == "yes").mean()
        is_calibrated = 0.6 < risks.mean() / observed_rate < 1.6
        if client_option:
            assert is_calibrated
            assert "average site" not in scored.stderr
            assert "average site" not in exported.stderr
        else:
            assert not is_calibrated
            assert "average site" in scored.stderr
            assert "average site" in exported.stderr
        inputs = {"age": rows.age.to_numpy(), "ward": rows.ward.to_numpy(object)}
        _, probabilities = onnxruntime.InferenceSession(folder / "model.onnx").run(None, inputs)
        assert probabilities[:, 1] == pytest.approx(risks)


def test_report_shows_interactions_and_site_effects(folder, output):
    page = lxml.html.fromstring((folder / "default/out/report.html").read_text())
    cells = page.xpath("//*[@id='interactions']//rect[title]")
    assert len(cells) >= 8
    assert any("<b>" in cell.text_content() for cell in cells)
    with_positive_effect = [cell for cell in cells if "+" in cell.text_content()]
    in_first_colour = [cell for cell in cells if "series-1" in cell.classes]
    assert in_first_colour == with_positive_effect
    assert "hill" in page.get_element_by_id("site-effects").text_content()
    assert "including the effect of the site" in output


def test_validation_mentions_site_effects(folder, output):
    assert "includes the effect of the site" in fit(folder, "validation", "--validate", folder / "default/out")


def test_run_without_site_effects_names_miscalibrated_sites(folder):
    output = fit(folder, "plain", "--target", "died", "--no-pairs", "--no-site-effects")
    # There are 15 fitting rounds and six for preparation and evaluation, but none for pairs.
    assert read_federation(folder / "plain/federation.toml").total_rounds == 23
    assert "miscalibrated at hill (risk of 'yes' too high) and port (risk of 'yes' too low)" in output
    assert "table.site_effects = true" in output
    assert "effect of the site" not in output


def test_another_model_refuses_the_options(folder):
    refused = create(folder, "trees", "--model", "trees", "--no-privacy", "--pairs")
    assert refused.exit_code != 0
    assert "--pairs: needs the additive model" in text(refused)
