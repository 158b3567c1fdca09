"""A site's other unit stops `new` and a local run. Where nothing stops it, the result withholds that input."""

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.learners.results.rounding import NOT_GIVEN
from fedbucket.local.run import run_federation
from fedbucket.protocol.errors import RequestError, RunStopped, TaskError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.table_models.regression.coefficients import NOT_ADJUSTED, OTHER_UNIT
from fedbucket.table_models.regression.output.presentation import _list_data
from fedbucket.table_models.regression.output.term_table import tabulate_coefficients
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.table_model import load_regression
from tests.support.data.site_tables import draft_study, join_notices, write_columns
from tests.support.learners.drafted_fits import fit_draft, run_draft

pytestmark = pytest.mark.lengthy

EXACT = {"private": False}
SURVIVAL = {"time": "days", "event": "died", "inputs": ["creatinine", "age"]}


def simulate(sites=3, rows=6000):
    random = np.random.default_rng(1)
    creatinine = random.lognormal(0, 0.4, rows).round(3)
    columns = {"creatinine": creatinine, "age": random.normal(60, 10, rows).round()}
    columns |= {"days": random.exponential(300, rows).round() + 1, "died": random.logistic(size=rows) < creatinine - 2}
    frame = pd.DataFrame(columns).astype({"died": int})
    return [frame[index::sites] for index in range(sites)]


def convert(rows, factor):
    return rows.assign(creatinine=rows.creatinine * factor)


def draft(folder, sites, options, **scope):
    target = None if "time" in options else "died"
    return draft_study(folder, sites, RegressionRequest(**options), target=target, **scope)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("sites", "factor"), [(3, 88.4), (3, 1 / 88.4), (2, 10), (20, 10)])
def test_new_stops_until_the_unit_is_confirmed(tmp_path, sites, factor):
    *others, last = simulate(sites)
    tables = [*others, convert(last, factor)]
    with pytest.raises(RequestError, match=f"'creatinine' is typically about .* in site{sites - 1}"):
        draft(tmp_path, tables, EXACT)
    study = draft(tmp_path, tables, EXACT, same_units=["Creatinine"])
    assert study.settings.table.columns["creatinine"].same_unit
    assert "creatinine" not in join_notices(study.notices)
    assert fit_draft(study.settings, tmp_path)[1]["creatinine"].withheld is None


@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_a_confirmed_unit_runs_from_python():
    north, south = simulate(2, rows=600)
    tables = {"north": north, "south": convert(south, 88.4)}
    options = {"target": "died", "model": "glm", "privacy": False}
    with pytest.raises(fedbucket.FedbucketError, match="same_units"):
        fedbucket.new(tables, **options)
    summary = fedbucket.new(tables, same_units=["creatinine"], **options).run(quiet=True).summary
    assert all(term["withheld"] is None for term in summary["regression"]["coefficients"])


def test_a_local_run_stops_until_the_site_converts_its_unit(tmp_path):
    tables = simulate(rows=900)
    draft(tmp_path, tables, EXACT).trial.write()
    write_columns(tmp_path / "site2.csv", convert(tables[2], 88.4))
    with pytest.raises(RunStopped, match="another unit for 'creatinine'"):
        run_federation(tmp_path / "study/federation.toml", tmp_path / "run", simulate=True)
    assert not list((tmp_path / "run").rglob("*.safetensors"))

    with (tmp_path / "study/clients/site2.toml").open("a") as file:
        file.write(f"\n[file.columns.creatinine]\nfactor = {1 / 88.4}\n")
    run, _ = run_federation(tmp_path / "study/federation.toml", tmp_path / "run", simulate=True)
    assert "another unit" not in run.summary.read_text()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("sites", "options", "factor"),
    [
        (3, EXACT, 88.4),
        (3, EXACT, 1 / 88.4),
        (20, EXACT, 10),
        (3, EXACT | {"robust": True}, 10),
        (3, EXACT | SURVIVAL, 88.4),  # Cox's model releases only the overall mean
        (3, {}, 88.4),
        (3, SURVIVAL, 88.4),
        (20, {}, 88.4),
    ],
    ids=str,
)
def test_a_result_withholds_only_the_input_with_another_unit(tmp_path, sites, options, factor):
    tables = simulate(sites)
    settings = draft(tmp_path, tables, options).settings
    _, terms = fit_draft(settings, tmp_path)
    assert terms["creatinine"].withheld != OTHER_UNIT

    write_columns(tmp_path / "site1.csv", convert(tables[1], factor))
    _, terms = fit_draft(settings, tmp_path)
    assert terms["creatinine"].withheld == OTHER_UNIT
    assert (terms["creatinine"].estimate, terms["creatinine"].low, terms["creatinine"].ratio) == (None, None, None)
    assert terms["age"].withheld != OTHER_UNIT
    if options.get("private") is False:  # age is unrelated to creatinine
        assert terms["age"].withheld is None


@pytest.mark.parametrize(("options", "factor"), [(EXACT, 88.4), (EXACT, 1 / 88.4), ({}, 1 / 88.4)], ids=str)
def test_a_term_that_the_misread_input_confounds_is_withheld(tmp_path, options, factor):
    tables = [rows.assign(age=(rows.age / 2 + 20 * rows.creatinine).round()) for rows in simulate()]
    settings = draft(tmp_path, tables, options).settings
    write_columns(tmp_path / "site1.csv", convert(tables[1], factor))
    _, terms = fit_draft(settings, tmp_path)
    assert (terms["age"].estimate, terms["age"].withheld) == (None, NOT_ADJUSTED)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("sites", "options", "factor"),
    [(3, EXACT, 88.4), (3, EXACT, 1 / 88.4), (20, EXACT, 10), (3, {"bounds": (0, 5)}, 1 / 88.4)],
    ids=str,
)
def test_an_outcome_with_another_unit_withholds_every_term(tmp_path, sites, options, factor):
    tables = simulate(sites)
    analysis = RegressionRequest(inputs=["age", "died"], **options)
    settings = draft_study(tmp_path, tables, analysis, target="creatinine").settings
    _, terms = fit_draft(settings, tmp_path)
    assert OTHER_UNIT not in {term.withheld for term in terms.values()}

    write_columns(tmp_path / "site1.csv", convert(tables[1], factor))
    _, terms = fit_draft(settings, tmp_path)
    assert {(term.estimate, term.withheld) for term in terms.values()} == {(None, OTHER_UNIT)}


def test_each_sites_own_estimate_of_an_input_in_another_unit_is_withheld(tmp_path):
    tables = simulate(rows=900)
    settings = draft(tmp_path, tables, EXACT | {"per_site": True, "main_input": "creatinine"}).settings
    assert [site.estimate > 0 for site in fit_draft(settings, tmp_path)[0].by_site] == [True] * 3

    write_columns(tmp_path / "site1.csv", convert(tables[1], 88.4))
    by_site = fit_draft(settings, tmp_path)[0].by_site
    assert [(site.estimate, site.standard_error, site.problem) for site in by_site] == [
        (None, None, "units differ")
    ] * 3


def test_an_input_that_is_0_at_one_site_has_one_unit(tmp_path):
    *others, last = simulate()
    settings = draft(tmp_path, [*others, convert(last, 0)], EXACT).settings
    assert fit_draft(settings, tmp_path)[1]["creatinine"].withheld is None


def test_an_outcome_whose_mean_is_near_0_at_one_site_has_one_unit(tmp_path):
    shifts = (0, 0.3, 0.4)
    tables = [
        rows.assign(creatinine=np.log(rows.creatinine) + shift) for rows, shift in zip(simulate(), shifts, strict=True)
    ]
    settings = draft_study(tmp_path, tables, RegressionRequest(inputs=["age"], **EXACT), target="creatinine").settings
    assert fit_draft(settings, tmp_path)[1]["age"].withheld is None


@pytest.mark.parametrize("options", [EXACT, {}], ids=str)
def test_another_unit_withholds_the_intercepts_and_the_predictions(tmp_path, options):
    tables = simulate()
    settings = draft(tmp_path, tables, options).settings
    write_columns(tmp_path / "site1.csv", convert(tables[1], 88.4))
    model = load_regression(TableModelFile(settings.table, run_draft(settings, tmp_path), privacy=""), "the model")
    rows = tabulate_coefficients(model.estimates, ()).rows
    assert len(rows) == 6
    assert [row.label for row in rows if row.cells[0] != NOT_GIVEN] == ["age", "days"]
    exported = next(_list_data(model.estimates, settings.roster))
    assert [term for term, estimate, *_ in exported.rows if estimate is not None] == ["age", "days"]
    with pytest.raises(TaskError, match="cannot predict, because of 'creatinine': a site seems to use another unit"):
        model.predict(tables[0])


@pytest.mark.parametrize("options", [EXACT, {}], ids=str)
def test_real_differences_between_sites_keep_their_intervals(tmp_path, options):
    random = np.random.default_rng(0)
    tables = [
        convert(rows, factor).assign(score=random.normal(shift, 1, len(rows)))
        for rows, factor, shift in zip(simulate(), [1, 1, 4], [0.02, 0.05, 1], strict=True)
    ]
    study = draft(tmp_path, tables, options, same_units=["creatinine"])
    content = study.settings.model_dump()
    del content["table"]["columns"]["creatinine"]["same_unit"]  # the result's own check must find no other unit
    _, terms = fit_draft(type(study.settings).model_validate(content), tmp_path)
    assert terms["creatinine"].withheld is None
    assert terms["score"].withheld is None
