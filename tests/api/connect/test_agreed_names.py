"""A study's `columns` and `classes`, and `client.check`."""

import math

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset, default_collate

import fedbucket
from fedbucket.api.connect.pytorch import apply_names
from fedbucket.networks.pytorch.data.script_data import to_dataset
from fedbucket.networks.pytorch.data.structures import list_leaves
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import EXAMPLES, Federation, poll, run_successfully
from tests.support.studies.member_folders import MemberFolders
from tests.support.ui.visitor import ConsoleUser

COLUMNS = ["age", "dose", "ward_b"]
FRAME = pd.DataFrame({"age": np.linspace(-2, 3, 300), "dose": np.linspace(0.012, 0.052, 300), "ward_b": True})
LABELS = pd.Series(np.arange(300) >= 217).astype(int)
REORDERED = FRAME[COLUMNS[::-1]].assign(remark="unused")
MODEL = nn.Linear(3, 2)


def create(folder, sizes=EXAMPLES, **options):
    options = {"columns": FRAME.columns, "classes": np.array(["well", "ill"]), "rounds": 1} | options
    return fedbucket.new_from_model(folder / "loop", MODEL, sizes, **options)


def start(folder, **options):
    create(folder, **options)
    return Federation(folder)


def test_a_study_without_names_keeps_its_settings(tmp_path):
    settings = read_federation(create(tmp_path, columns=None, classes=None))
    assert b"columns" not in settings.published
    assert b"classes" not in settings.published


@pytest.mark.parametrize("columns", ["age", {"age", "dose"}, ["age", "age"], [1.5], 3])
def test_invalid_names_are_refused(tmp_path, columns):
    with pytest.raises(fedbucket.SettingsError, match="columns"):
        create(tmp_path, columns=columns)


@pytest.mark.lengthy
def test_another_order_gives_the_same_update_and_measures(tmp_path, caplog):
    results = []
    for name, frame in {"agreed": FRAME, "other": REORDERED}.items():
        federation = start(tmp_path / name, epsilon=None, secure_aggregation=False)
        client = federation.connect()
        poll(client).train(MODEL, (frame, LABELS))
        federation.answer_round(lambda _, round_: round_.train(MODEL, (FRAME, LABELS)))
        results.append((layout.load(federation.upload())["weight"].tolist(), client.evaluate(MODEL, (frame, LABELS))))
    assert results[0] == results[1]
    assert caplog.text.count("another order") == 1


@pytest.mark.slow
@pytest.mark.lengthy
def test_personalize_selects_the_columns():
    expected = fedbucket.personalize(MODEL, (FRAME[::10], LABELS[::10]))
    with pytest.warns(fedbucket.StudyWarning, match="another order"):
        own = fedbucket.personalize(MODEL, (REORDERED[::10], LABELS[::10]), columns=COLUMNS)
    assert torch.equal(own.weight, expected.weight)


@pytest.mark.lengthy
def test_only_a_private_round_accepts_a_missing_column(tmp_path, caplog):
    data = (FRAME.drop(columns="ward_b"), LABELS)
    private = start(tmp_path / "private").connect()
    assert poll(private).train(MODEL, data)
    assert "'ward_b'. They count as 0" in caplog.text
    with pytest.raises(fedbucket.TaskError, match="missing: 'ward_b'"):
        private.check(MODEL, data)
    with pytest.raises(fedbucket.TaskError, match="missing: 'ward_b'"):
        poll(start(tmp_path / "exact", epsilon=None).connect()).train(MODEL, data)
    with pytest.raises(fedbucket.TaskError, match=r"west.*missing: 'ward_b'"):
        fedbucket.simulate(MODEL, {"north": (FRAME, LABELS), "west": data}, columns=COLUMNS)


ROWS = pd.DataFrame({"age": [0.25, 0.75, 0.5], "ward": ["b", "b", "a"]})  # only the last row has the dummy ward_a
CHOSEN_NAMES = [["age", "ward_a", "ward_b"], ["ward_a"], ["ward_b", "age"], ["unknown"]]
FORMS = {
    "one frame": lambda frame: (frame, np.zeros(len(frame))),
    "frame and series": lambda frame: ((frame, frame["age"]), np.zeros(len(frame))),
    "autoencoder": lambda frame: (frame, frame),
    "autoencoder with a copy": lambda frame: (frame, frame.copy()),
    "denoising autoencoder": lambda frame: (frame.assign(age=frame["age"] + 0.5), frame),
    "one input as the target": lambda frame: (frame, frame[["age"]]),
    "some inputs as targets": lambda frame: (frame, frame[["age", "ward_b"]]),
    "other targets": lambda frame: (frame, pd.DataFrame({"cost": 7 * frame["age"], "stay": 9})),
}
OUTPUTS = {"one input as the target": 1, "some inputs as targets": 2, "other targets": 2}


def read_first_example(data, columns, outputs=None):
    """By default, the model has one output per agreed column."""
    model = nn.Linear(len(columns), outputs or len(columns))
    selected, _ = apply_names(data, columns, (), "test", is_strict=False, model=model)
    return [tensor.tolist() for tensor in list_leaves(to_dataset(selected, "test")[0])]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("columns", CHOSEN_NAMES)
def test_the_row_behind_a_dummy_column_changes_no_other_row(columns, form):
    without_row, with_row = (FORMS[form](pd.get_dummies(rows)) for rows in (ROWS[:2], ROWS))
    outputs = OUTPUTS.get(form)
    assert read_first_example(without_row, columns, outputs) == read_first_example(with_row, columns, outputs)


def test_a_dummy_with_an_equal_name_replaces_no_column():
    assert read_first_example((pd.get_dummies(pd.Series([1, 1, "1"])), np.zeros(3)), ["1"]) == [[1], 0]


@pytest.mark.parametrize("rows", [ROWS[:0], ROWS[:2], ROWS])
@pytest.mark.parametrize("columns", CHOSEN_NAMES)
def test_several_frames_are_refused_whatever_the_rows(columns, rows):
    inputs = rows[["age"]], pd.get_dummies(rows[["ward"]])
    with pytest.raises(fedbucket.TaskError, match="expected one data frame among the inputs, got 2"):
        read_first_example((inputs, np.zeros(len(rows))), columns)


@pytest.mark.parametrize("rows", [ROWS[:2], ROWS])
def test_names_cannot_leave_a_frame_to_be_read_by_position(rows):
    with pytest.raises(fedbucket.TaskError, match="none is left"):
        read_first_example(FORMS["frame and series"](pd.get_dummies(rows)), ["age"])


def test_a_series_stands_for_its_column():
    inputs = {"numbers": pd.get_dummies(ROWS[:2]), "codes": pd.Series([3, 4], name="sex")}
    assert read_first_example((inputs, np.zeros(2)), ["ward_a", "sex", "ward_b", "age"]) == [[0, 1, 0.25], 3, 0]


@pytest.mark.parametrize("targets", [REORDERED, FRAME[COLUMNS[::-1]]], ids=["same frame", "copy"])
def test_an_autoencoders_targets_get_the_agreed_order(targets):
    assert read_first_example((REORDERED, targets), COLUMNS) == [pytest.approx([-2, 0.012, 1])] * 2


def test_other_targets_keep_their_order():
    _, target = read_first_example((REORDERED, FRAME[["ward_b", "age"]]), COLUMNS, outputs=2)
    assert target == [1, -2]


@pytest.mark.parametrize(("inputs", "targets"), [(1, 1), (3, 3), (2, 1)])
def test_the_outputs_width_alone_selects_no_target_by_name(inputs, targets):
    frame = FRAME.assign(died=5, cost=6, stay=7)
    _, target = read_first_example((frame, frame[["died", "cost", "stay"][:targets]]), COLUMNS[:inputs])
    assert target == [5, 6, 7][:targets]


@pytest.mark.parametrize("targets", [REORDERED, REORDERED.drop(columns="ward_b")], ids=["all", "one missing"])
def test_a_copy_is_selected_by_name_for_a_mean_and_a_variance(targets):
    inputs, target = read_first_example((targets, targets.copy()), COLUMNS, outputs=6)
    assert target == inputs


def test_the_outputs_width_is_measured_through_the_scripts_collate():
    def collate(examples):
        inputs, targets = default_collate(examples)
        return torch.cat([inputs, inputs.square()], dim=1), targets

    data = FRAME, FRAME[["age"]].assign(died=5)
    selected, _ = apply_names(data, COLUMNS, (), "test", is_strict=False, model=nn.Linear(6, 2), collate=collate)
    assert to_dataset(selected, "test")[0][1].tolist() == [-2, 5]  # two outputs, so these are no autoencoder's targets


@pytest.mark.parametrize(("is_strict", "expected"), [(False, [0, 0.012, 1]), (True, [0.012, 1, 5])])
def test_partly_agreed_targets_of_the_inputs_width_get_a_warning(is_strict, expected):
    data = FRAME, FRAME[["dose", "ward_b"]].assign(died=5)
    selected, (notice,) = apply_names(data, COLUMNS, (), "test", is_strict=is_strict, model=nn.Linear(3, 3))
    assert to_dataset(selected, "test")[0][1].tolist() == pytest.approx(expected)
    assert "as an array" in notice.remedy


@pytest.mark.parametrize(("classes", "words"), [(["ill"], "lacks 'well'"), (["ill", "well"], "order is")])
def test_other_classes_warn_and_do_not_refuse(tmp_path, caplog, classes, words):
    images = TensorDataset(torch.zeros(300, 3), torch.zeros(300).long())
    images.classes = classes
    assert poll(start(tmp_path, epsilon=None).connect()).train(MODEL, Subset(images, range(300)))
    assert words in caplog.text


@pytest.mark.lengthy
def test_a_member_reviews_and_reads_the_names(tmp_path):
    grove = MemberFolders(tmp_path, ("alder", "cedar", "elm"), examples=300)
    classes = ["\x1b[2J<i>well\n", 7]
    draft = create(tmp_path, dict.fromkeys(("alder", "cedar", "elm"), 300), classes=classes)
    run_successfully("start", draft, "--parent", grove.bucket.url, "--purpose", "A trial", "--yes")
    page = ConsoleUser(grove.file("alder")).post("review", study="grove.loop").text
    assert "&lt;i&gt;well" in page
    assert "<i>well" not in page
    review = " ".join(grove.approve("alder").output.split())
    assert "'age', 'dose' and 'ward_b'" in review
    assert r"'\x1b[2J<i>well\n' and 7" in review
    client = fedbucket.connect(grove.file("alder"))
    assert (client.columns, client.classes) == (COLUMNS, classes)
    assert client.check(MODEL, (FRAME, LABELS)) == []  # before the others have approved


@pytest.mark.lengthy
def test_check_prints_rounded_figures_and_writes_nothing(tmp_path, capsys):
    client = start(tmp_path).connect()
    files = set(tmp_path.rglob("*"))
    client.check(MODEL, (FRAME.assign(ward_b=np.where(LABELS, math.nan, 1234)), LABELS))
    output = " ".join(capsys.readouterr().out.split())
    assert "'dose' 0.02 0.03 0.04 ≤ 5 %" in output
    assert "'ward_b' 1000 1000 1000 30 %" in output
    assert "0 ('well'): 70 %, 1 ('ill'): 30 %" in output
    assert "ε does not cover" in output
    assert set(tmp_path.rglob("*")) == files


FAULTS = {
    "(NaN) in 'dose'": (FRAME.assign(dose=math.nan), LABELS),
    "infinity": (FRAME.assign(dose=math.inf), LABELS),
    "are not numbers: 'dose'": (FRAME.assign(dose="n/a"), LABELS),
    "reach 2": (FRAME, LABELS + 1),
    "(NaN) in target": (FRAME, LABELS.where(LABELS.index != 5)),
    "there are 600": (pd.concat([FRAME] * 2), pd.concat([LABELS] * 2)),
    "no examples": (FRAME[:0], LABELS[:0]),
    "1 of 300 examples": [(None, 0)] + [(torch.ones(3), 1)] * 299,
}


@pytest.mark.lengthy
@pytest.mark.parametrize("epsilon", [4, None])
def test_check_warns_of_values_and_never_raises(tmp_path, caplog, epsilon):
    client = start(tmp_path, epsilon=epsilon).connect()
    assert client.check(MODEL, (FRAME, LABELS)) == []
    for words, data in FAULTS.items():
        caplog.clear()
        assert client.check(MODEL, data)
        assert words in caplog.text


@pytest.mark.parametrize("columns", [["age", "remark"], ["remark", "age"]])
def test_one_rows_text_in_a_chosen_column_stops_no_private_round(columns):
    frame = pd.DataFrame({"age": [0.25, 0.5, 0.75], "remark": ["1.5", None, "transferred"]})
    data, notices = apply_names((frame, np.zeros(3)), columns, (), "call", is_strict=False)
    inputs, _ = to_dataset(data, "call").tensors
    np.testing.assert_equal(inputs[:, columns.index("remark")].numpy(), [1.5, np.nan, np.nan])
    assert inputs[:, columns.index("age")].tolist() == [0.25, 0.5, 0.75]
    assert "not numbers: 'remark'" in notices[0].sentence
