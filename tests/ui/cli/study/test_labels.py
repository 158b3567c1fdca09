"""Display settings: column labels, units, a noun such as "patient", and a regression's input of main interest.

`new` writes these settings, every derived study keeps them, and they do not change a fit.
"""

import json
from pathlib import Path

import numpy as np
import pytest

from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.weights import layout
from tests.support.studies.member_folders import ROWS, TABLE, MemberFolders, run, text

AGE = 'Age "at" entry = years\\'  # a label with characters that are special in TOML or in COLUMN=TEXT
# Options match column names regardless of case, so "AGE" and "age" both mean the column "Age".
LABELS = ("--label", f"AGE={AGE}", "--label", "died=Death", "--unit", "age=years", "--noun", "child/children")
SURVIVAL = ("--time", "follow.up", "--event", "died")


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    random = np.random.default_rng(0)
    for site in "ab":
        rows = (
            f"r{site}{row},{random.uniform(20, 90):.1f},{random.choice(['F', 'M'])},{random.uniform(1, 9):.2f},"
            f"{random.choice(['no', 'yes'])}"
            for row in range(400)
        )
        Path(f"{site}.csv").write_text("\n".join(["record_id,Age,sex,follow.up,died", *rows]))


def succeed(*words):
    result = run(*words)
    assert result.exit_code == 0, result.output
    return text(result)


def new(name, *options):
    succeed("new", name, *options, "--from", "a.csv", "b.csv")
    return read_federation(Path(name, "federation.toml")).table


def labels_of(table):
    return table.columns["Age"].label, table.columns["Age"].unit, table.columns["died"].label, table.noun


EXPECTED = (AGE, "years", "Death", "child/children")


@pytest.mark.sampled(cases=2)
@pytest.mark.lengthy
@pytest.mark.parametrize(
    "model",
    [(), ("--model", "mlp"), ("--model", "glm"), SURVIVAL, ("--validate-column", "age", "--target", "follow.up")],
)
def test_new_writes_labels_and_changes_nothing_else(model):
    labelled = new("labelled", *model, *LABELS)
    plain = new("plain", *model)
    assert labelled.columns["Age"].label == AGE
    assert labelled.columns["Age"].unit == "years"
    assert labelled.noun == "child/children"
    assert labelled.without_labels() == plain


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (("--model", "glm", "--main-input", "SEX"), "sex"),
        ((*SURVIVAL, "--input", "log(age)", "--input", "sex", "--main-input", "age"), "log(Age)"),
    ],
)
def test_the_main_input_is_matched_with_the_inputs(options, expected):
    assert new("study", *options).regression.main_input == expected


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("options", "status", "message"),
    [
        (("--label", "age"), 2, "--label: expected COLUMN=TEXT"),
        (("--unit", "age="), 2, "--unit: expected COLUMN=TEXT"),
        (("--label", "age=A", "--label", "age=B"), 2, "expected one text for 'age'"),
        (("--label", "height=Height"), 1, "--label: expected one of the columns"),
        (("--label", "age=two\nlines"), 1, "--label: 'Age': expected a label"),
        (("--unit", "sex=kg"), 1, "--unit: 'sex' is a category"),
        (("--noun", "a/b/c"), 1, "--noun: expected a noun"),
        (("--main-input", "sex"), 2, "--main-input needs --model glm"),
        (("--model", "glm", "--input", "age", "--main-input", "sex"), 1, "--main-input: expected one of the inputs"),
        (("--model", "glm", "--main-input", "died"), 1, "--main-input: expected one of the inputs"),
    ],
)
def test_a_mistake_names_its_option_and_writes_nothing(options, status, message):
    result = run("new", "study", *options, "--from", "a.csv")
    assert result.exit_code == status
    assert message in text(result)
    assert not Path("study").exists()


def test_the_label_of_a_column_that_is_left_out_is_skipped():
    assert "sex" not in new("study", "--model", "glm", "--input", "age", "--label", "sex=Sex").columns


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("model", "main_input"),
    [((), ()), (("--model", "glm"), ("--main-input", "sex")), (SURVIVAL, ("--main-input", "age"))],
)
def test_labels_do_not_change_an_exact_fit(model, main_input):
    new("labelled", "--no-privacy", *model, *main_input, *LABELS)
    new("plain", "--no-privacy", *model)
    tensors = []
    for name in ("labelled", "plain"):
        succeed("run", f"{name}/federation.toml", "--simulate", "--rounds", 4, "--out", f"runs/{name}")
        state = layout.load(Path("runs", name, "model.safetensors").read_bytes())
        tensors.append({key: tensor.tobytes() for key, tensor in state.items()})
    assert tensors[0] == tensors[1]


@pytest.mark.lengthy
def test_statistics_keep_the_labels():
    assert "Age" in new("study", "--model", "logistic", *LABELS).learned
    # `statistics` rewrites the column, to replace the range that `new` learned from the data with a private estimate.
    succeed("statistics", "study/federation.toml")
    table = read_federation(Path("study/federation.toml")).table
    assert "Age" not in table.learned
    assert labels_of(table) == EXPECTED


@pytest.mark.lengthy
def test_invitation_shows_and_carries_the_labels(tmp_path):
    new("study", "--model", "glm", "--main-input", "sex", *LABELS)
    output = succeed("invite", "study/federation.toml", "--parent", (tmp_path / "bucket").as_uri(), "--name", "cardio")
    assert "label 'Death'" in output
    table = json.loads(Path("cardio.invitation.json").read_text())["table"]
    assert table["columns"]["Age"]["label"] == AGE
    assert table["noun"] == "child/children"
    assert table["glm"]["main_input"] == "sex"


def test_a_column_with_a_dot_in_its_name_can_be_set():
    new("study")
    changed = read_federation(Path("study/federation.toml"), {"table.columns.follow.up.unit": "months"})
    assert changed.table.columns["follow.up"].unit == "months"


@pytest.mark.lengthy
def test_validation_inherits_or_overrides_the_labels():
    new("fitted", "--no-privacy", "--model", "glm", *LABELS)
    succeed("run", "fitted/federation.toml", "--simulate")
    assert labels_of(new("same", "--validate", "fitted")) == EXPECTED
    others = ("--label", "died=Tod", "--unit", "age=Jahre", "--no-privacy")
    output = succeed("new", "other", "--validate", "fitted", *others, "--from", "a.csv")
    assert "no value is converted" in output
    succeed("run", "other/federation.toml", "--simulate")


@pytest.mark.lengthy
def test_derived_studies_keep_the_labels(tmp_path):
    grove = MemberFolders(tmp_path, budget=12.0)
    columns = {name: column | {"label": name.title()} for name, column in TABLE["columns"].items()}
    glm = {"family": "binomial", "main_input": "smoker"}
    table = TABLE | {"method": 2, "model": "glm", "glm": glm, "noun": "patient", "columns": columns}
    grove.start(table=table, rounds=6)
    for client in ("alder", "birch"):
        assert grove.approve(client).exit_code == 0
    grove.step(10)
    derivations = {
        "again": ("--from", "first", "--set", f"client.alder.examples={ROWS + 10}"),
        "table": ("--from", "first", "--statistics"),
        "check": ("--validate", "first"),
        "relabelled": ("--validate", "first", "--set", "table.columns.smoker.label=Smokes"),
    }
    for name, options in derivations.items():
        succeed("start", "--parent", grove.bucket.url, "--name", name, *options)
        table = read_settings(grove.bucket, f"grove.{name}").table
        assert table.columns["smoker"].label == ("Smokes" if name == "relabelled" else "Smoker")
        assert table.columns["sick"].label == "Sick"
        assert table.noun == "patient"
        if not table.validation:
            assert table.glm.main_input == "smoker"
