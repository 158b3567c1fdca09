"""`fedbucket export --to onnx`, run by onnxruntime."""

import random
import shutil
from datetime import UTC, datetime, timedelta

import numpy as np
import onnxruntime
import pandas as pd
import pytest
from onnx import TensorProto, helper

import fedbucket
from fedbucket.learners.prediction.onnx_graph import Graph
from fedbucket.table_models.use.onnx_dates import can_parse, parse_dates
from fedbucket.tables.formats.cells import cell_to_day
from tests.support.learners.table_studies import (
    AWKWARD,
    EVERY_MODEL,
    TARGETS,
    cli,
    outputs,
    rows,
    run_predict,
    write_table,
)


def personalize(run, target, folder):
    """Return the file of a personalised model: a *stack* that combines the federated model with a site's own models.

    The site's ages are reversed in two wards. Only its own trees can learn that interaction.
    """
    site_rows = []
    for row_id, age, dose, ward, *rest in rows(400, target):
        site_age = 110 - age if ward in ("north", "south") else age  # mirrors the ages, which range from 20 to 90
        site_rows.append([row_id, site_age, dose, ward, *rest])
    write_table(folder / "a.csv", site_rows)
    client = shutil.copy(run.parents[1] / "study/clients/a.toml", folder)
    file = folder / "own.safetensors"
    cli("client", "personalize", client, "--run", run, "--out", file)
    assert fedbucket.load(file).predictor.weights[2] > 0.3  # the weight of the trees in the stack
    return file


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(("model", "target"), [*EVERY_MODEL, *(("stack", target) for target in TARGETS)])
def test_onnxruntime_on_raw_columns_agrees_with_predict(trained, tmp_path, model, target):
    _, *awkward_lines = AWKWARD.splitlines()
    awkward_lines.append("8,inf,5,NULL, 01.01.2012 ")
    awkward = [[*line.split(","), ""] for line in awkward_lines]  # with an empty outcome
    table = write_table(tmp_path / "new.csv", [*awkward, *rows(200, target, seed=4)])
    if model == "stack":
        source = personalize(trained("additive", target), target, tmp_path)
    else:
        source = trained(model, target)
    exported = cli("export", source, "--to", "onnx", "--out", tmp_path).stdout.strip()
    session = onnxruntime.InferenceSession(exported)
    frame = pd.read_csv(table, dtype=str, keep_default_na=False)
    feed = {name: frame[name].to_numpy(object) for name in ("ward", "seen")}
    feed |= {name: pd.to_numeric(frame[name], errors="coerce").to_numpy(float) for name in ("age", "dose")}
    # The last output holds the probabilities or predicted values. A classifier's first output holds the classes.
    onnx_outputs = session.run(None, feed)
    scored = run_predict(source, table)
    np.testing.assert_allclose(onnx_outputs[-1].reshape(len(frame), -1), outputs(scored), rtol=0, atol=1e-7)
    if target != "regression":
        assert onnx_outputs[0].tolist() == [row["prediction"] for row in scored]
    for part in (slice(1, 2), slice(0)):  # one row of empty cells, and no row
        partial_feed = {name: values[part] for name, values in feed.items()}
        assert session.run(None, partial_feed)[-1] == pytest.approx(onnx_outputs[-1][part])
    # A stack also learns from the site's own rows, which the study's guarantee does not cover.
    expected_privacy = "NOT covered" if model == "stack" else "ε = 4"
    assert expected_privacy in session.get_modelmeta().custom_metadata_map["privacy"]


@pytest.mark.parametrize(
    "form",
    [
        None,  # ISO dates, with or without a time
        "%d.%m.%Y",
        "%m/%d/%y",
        "%Y%m%d",
        "%d-%b-%Y",
        "%B %d, %Y",
        "%Y-%m",
        "%Y, %b",
        "%H:%M %d/%m/%Y",
        "%Y/%m/%d %H:%M:%S",
    ],
)
def test_the_graph_reads_dates_as_the_table_reader_does(form):
    draw = random.Random(0)
    earliest = datetime(1890, 1, 1, tzinfo=UTC)
    day_offsets = [draw.uniform(0, 80_000) for _ in range(500)]  # up to the year 2109
    moments = [earliest + timedelta(days=offset) for offset in day_offsets]
    if form:
        forms = [form]
    else:
        forms = ["%Y-%m-%d", "%Y%m%d", "%Y-%m-%dT%H:%M:%S", "%Y-%m-%d %H:%M"]
    texts = [moment.strftime(draw.choice(forms)) for moment in moments]
    if form:
        texts += [text.replace(" ", "  ") for text in texts[:20]]
    texts += ["", "soon", "29.02.1900", "29.2.2000", "2023-02-29", "2024-13-01", "2024-1-1", "1/2/68", "20230431"]
    graph = Graph()
    days = helper.make_tensor_value_info(parse_dates(graph, "text", form), TensorProto.DOUBLE, [None])
    text = helper.make_tensor_value_info("text", TensorProto.STRING, [None])
    opsets = [helper.make_opsetid("", 20), helper.make_opsetid("ai.onnx.ml", 2)]
    onnx_graph = helper.make_graph(graph.nodes, "dates", [text], [days], graph.constants)
    model = helper.make_model(onnx_graph, opset_imports=opsets, ir_version=9)
    session = onnxruntime.InferenceSession(model.SerializeToString())
    (parsed_days,) = session.run(None, {"text": np.array(texts, object)})
    assert can_parse(form)
    np.testing.assert_array_equal(parsed_days, [cell_to_day(cell, form) for cell in texts])


@pytest.mark.parametrize("form", ["%d%b%Y", "%Y-%j"])
def test_other_date_formats_are_not_exported(form):
    """The graph reads neither a month's name without separators (%d%b%Y), nor the day of the year (%j)."""
    assert not can_parse(form)


@pytest.mark.lengthy
def test_a_model_without_a_fitted_round_is_not_exported(trained, tmp_path):
    first = trained() / "buckets/parent/study/public/models/000000.safetensors"
    assert "no fitted round" in cli("export", first, "--to", "onnx", "--out", tmp_path / "m.onnx", status=1).stderr
    assert not list(tmp_path.iterdir())
