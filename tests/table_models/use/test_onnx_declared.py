"""An ONNX export and `predict` apply a site's *declaration* alike.

The declaration is the [file] section of client.toml, which describes the site's own units, codes and date formats. It
takes effect with `[table] version = 2`.
"""

import numpy as np
import onnxruntime
import pytest

import fedbucket
from tests.compatibility.make_fixtures import open_fixture
from tests.support.learners.table_studies import cli, outputs, run_predict, write_study, write_table
from tests.support.studies.named_tables import Network

DECLARED = """[file]
missing = ["-999"]
[file.columns]
age = { factor = 0.5, offset = 1.0 }
ward = { levels = { N = "north", "2" = "south" } }
seen = { date_format = "%m/%d/%Y", missing = ["01/01/1900"] }
"""
AGES = [60.0, -999.0, 150.0, 100.0, 90.0]
DOSES = [1.5, 2.0, -999.0, 4.0, 0.5]
WARDS = ["N", "2.0", "SOUTH", "-999", "n"]
DAYS = ["03/02/2015", "01/01/1900", "2018-07-06", "12/31/2011", ""]


@pytest.mark.lengthy
@pytest.mark.parametrize("model", ["additive", "mlp"])
def test_the_graph_applies_a_declaration_as_predict_does(tmp_path, model):
    study = write_study(tmp_path / "study", model, "binary")
    run = tmp_path / "run"
    client = tmp_path / "site.toml"
    settings = study / "federation.toml"
    settings.write_text(settings.read_text().replace("[table]\n", "[table]\nversion = 2\n"))
    fedbucket.run(study, out=run, simulate=True, baselines=False, quiet=True)
    client.write_text((study / "clients/a.toml").read_text() + DECLARED)
    ids = range(5)
    unknown_outcomes = [""] * 5
    table = write_table(tmp_path / "new.csv", zip(ids, AGES, DOSES, WARDS, DAYS, unknown_outcomes, strict=True))

    export = cli("export", run, "--to", "onnx", "--client", client)
    session = onnxruntime.InferenceSession(export.stdout.strip())
    feed = {"age": np.array(AGES), "dose": np.array(DOSES), "ward": np.array(WARDS, object)}
    _labels, probabilities = session.run(None, feed | {"seen": np.array(DAYS, object)})

    np.testing.assert_allclose(probabilities, outputs(run_predict(run, table, "--client", client)), rtol=0, atol=1e-7)
    for description in (export.stderr, session.get_modelmeta().custom_metadata_map["inputs"]):
        assert "value × 0.5 + 1" in description
        assert "%m/%d/%Y or %Y-%m-%d" in description

    # Without --client, the graph expects the date format of the study's schema.
    assert "%d.%m.%Y or %Y-%m-%d" in cli("export", run, "--to", "onnx").stderr

    # Values in an undeclared unit are refused, with the advice to declare a factor.
    rows_in_months = [[row_id, months, 1, "north", "", ""] for row_id, months in enumerate(range(600, 630))]
    ages_in_months = write_table(tmp_path / "months.csv", rows_in_months)
    assert "`factor`" in cli("predict", run, ages_in_months, status=1).stderr

    # A site may declare Excel's day numbers as its date format, but the graph cannot parse them.
    client.write_text(client.read_text().replace("%m/%d/%Y", "excel"))
    assert "cannot parse the dates" in cli("export", run, "--to", "onnx", "--client", client, status=1).stderr


@pytest.mark.lengthy
def test_a_declaration_that_version_1_ignores_is_reported(tmp_path, monkeypatch):
    with open_fixture("857a6ba/masked") as content:  # a stored study with `version = 1`
        content.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    client = tmp_path / "study/clients/hospital-a.toml"
    client.write_text(client.read_text() + '[file]\nmissing = ["-999"]\n')
    assert "is not applied" in cli("predict", "run", "hospital-a.csv", "--client", client).stderr
    assert "is not applied" in cli("export", "run", "--to", "onnx", "--out", "model.onnx", "--client", client).stderr


@pytest.mark.lengthy
def test_the_graph_applies_the_declaration_of_the_studys_table(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    network = Network()
    network.offer()
    with (tmp_path / "client.toml").open("a") as file:
        file.write('[tables.births.file.columns.smoker]\nlevels = { ja = "yes" }\n')
    (tmp_path / "births.csv").write_text("smoker,ventilated\n" + "ja,yes\nno,no\n" * 65)
    network.start_births(options="--set rounds=3", unit="none")
    network.approve("births")
    network.step(7)  # enough sweeps to finish the study

    export = "export client.toml --study births --to onnx --out model.onnx"
    network.run(f"{export} --client client.toml")
    session = onnxruntime.InferenceSession("model.onnx")
    _labels, probabilities = session.run(None, {"smoker": np.array(["ja", "no"], object)})
    predicted = outputs(run_predict("client.toml", "births.csv", "--study", "births", "--client", "client.toml"))
    np.testing.assert_allclose(probabilities, predicted[:2], rtol=0, atol=1e-7)
    assert "is not applied" in network.run(export)  # without --client
