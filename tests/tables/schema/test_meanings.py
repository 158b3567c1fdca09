"""The settings that `new` proposes keep the meaning of a file's columns.

Durations and the order of categories follow the file's own types. The outcome's event and each category's reference
level are the ones that a statistician would expect.
"""

from collections import Counter
from datetime import timedelta

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from fedbucket.learners.prediction.frames import frame_blocks
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import FileFormat, Numeric
from fedbucket.studies.create.trial import draft_trial
from fedbucket.table_models.proposals.prediction import PredictionRequest
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.tables.checks.checking import check
from fedbucket.tables.detect.numeric_dates import describe_numeric_dates
from fedbucket.tables.formats.raw import TypedCells
from fedbucket.tables.formats.sources import RawBlock, Source
from fedbucket.tables.rows.columns import read_split
from fedbucket.tables.rows.parsing import parse_raw
from fedbucket.tables.schema.levels import arrange_levels, find_event

ROWS = 600
DAYS = np.arange(1.0, ROWS + 1)
GLM = RegressionRequest()


@pytest.fixture
def draft(tmp_path):
    """A function that writes a.parquet with the columns x, y and `columns`, and drafts a study of that file."""

    def draft(request=GLM, scope=None, **columns):
        row_numbers = np.arange(ROWS)
        x = (row_numbers % 17) / 2  # 0 to 8, in steps of 0.5
        y = row_numbers % 3 == 0  # true in every third row
        frame = pd.DataFrame({"x": x, "y": y} | columns)
        frame.to_parquet(tmp_path / "a.parquet", row_group_size=250)
        return draft_trial(tmp_path / "study", [tmp_path / "a.parquet"], request, scope or Scope())

    return draft


@pytest.mark.parametrize("unit", ["s", "ms", "us", "ns"])
def test_a_duration_is_read_in_days_whatever_its_stored_unit(draft, tmp_path, unit):
    stay = pd.to_timedelta(DAYS, unit="D").astype(f"timedelta64[{unit}]")
    settings = draft(RegressionRequest(time="stay", event="y", private=False), stay=stay).settings
    # A site may have declared a factor to convert the stored unit. That factor must not apply to the days.
    converted = Source.of(tmp_path / "a.parquet", FileFormat(columns={"stay": {"factor": 1e-9}}))
    assert read_split(converted, settings.table).training.values["stay"].tolist() == DAYS.tolist()
    assert 400 < settings.table.survival.grid[-1] < 800  # the time grid is in days too: the longest stay is 600


def test_older_study_reads_the_stored_unit_and_check_reports_it(draft, tmp_path):
    table = draft(stay=pd.to_timedelta(DAYS, unit="D").astype("timedelta64[s]")).settings.table
    earlier = table.model_copy(update={"columns": table.columns | {"stay": Numeric(kind="numeric")}})
    assert read_split(tmp_path / "a.parquet", earlier).training.values["stay"][0] == 86_400  # one day in seconds
    assert check(tmp_path / "a.parquet", earlier).raw_durations == ("stay",)
    assert check(tmp_path / "a.parquet", table).raw_durations == ()


def test_frames_and_workbook_cells_give_the_same_days(draft):
    table = draft(stay=pd.to_timedelta(DAYS % 2, unit="D")).settings.table
    frame = pd.DataFrame({"x": 1, "stay": pd.to_timedelta([36, None, 48], unit="h")})
    cells = RawBlock({"stay": TypedCells([timedelta(hours=36), "", 2.0])}, "")
    for block in (next(frame_blocks(table, frame)), parse_raw(table.columns, cells, FileFormat())):
        np.testing.assert_array_equal(block["stay"].values, [1.5, np.nan, 2])


def test_a_duration_cannot_be_labelled_with_another_unit(draft):
    with pytest.raises(RequestError, match="read in days"):
        draft(scope=Scope(units={"stay": "months"}), stay=pd.to_timedelta(DAYS, unit="D"))


def test_declared_levels_keep_their_order_without_rare_ones(draft):
    order = ["unused", "low", "rare", "medium", "high"]
    trial = draft(
        dose=pd.Categorical(np.repeat(["high", "rare", "low", "medium"], [300, 3, 97, 200]), order, ordered=True),
        ward=pd.Categorical(np.arange(ROWS) % 4),
        seen=pd.Timestamp("2020-01-01", tz="Europe/Paris") + pd.to_timedelta(DAYS, unit="D"),
    )
    columns = trial.settings.table.columns
    assert columns["dose"].levels == ("low", "medium", "high")
    assert columns["dose"].reference is None  # the first level is the default reference
    assert columns["ward"].levels == ("0", "1", "2", "3")
    assert columns["seen"].kind == "date"


def test_value_labels_follow_their_codes(tmp_path):
    frame = pd.DataFrame({"dose": DAYS % 3, "y": DAYS % 2})
    labels = {"dose": {0: "low", 1: "medium", 2: "high"}, "y": {0: "yes", 1: "no"}}
    pyreadstat.write_sav(frame, tmp_path / "a.sav", variable_value_labels=labels)
    table = draft_trial(tmp_path / "study", [tmp_path / "a.sav"], GLM, Scope()).settings.table
    assert table.columns["dose"].levels == ("low", "medium", "high")
    assert table.positive_class == "yes"


def test_level_orders_are_merged_unless_they_conflict():
    # The declared orders put b before a and, ignoring case, c before b. The empty level comes last.
    assert arrange_levels(["", "a", "b", "c"], [["b", "a"], ["C", "B"]]) == ["c", "b", "a", ""]
    assert arrange_levels(["a", "b"], [["b", "a"], ["a", "b"]]) is None


@pytest.mark.parametrize(
    "pair",
    [
        "case/control",
        "Died/Survived",
        "abnormal/normal",
        "MI/no MI",
        "non-survivor/survivor",
        "AD/control",
        "died/home",
        "unstable/stable",
        "unfavourable/favourable",
    ],
)
def test_the_event_of_a_known_pair_is_found_in_either_order(pair):
    event, other = pair.split("/")
    assert find_event([event, other]) == event
    assert find_event([other, event]) == event


@pytest.mark.parametrize("request_", [GLM, PredictionRequest()])
@pytest.mark.parametrize(("target", "event"), [("y", "case"), ("Y=Control", "control")])
def test_positive_class_is_the_event(draft, request_, target, event):
    table = draft(request_, Scope(target), y=np.tile(["case", "control"], ROWS // 2)).settings.table
    assert table.positive_class == table.classes[1] == event


@pytest.mark.parametrize(("target", "message"), [("y=maybe", "'false' or 'true'"), ("x=1", "two classes")])
def test_an_impossible_event_is_refused(draft, target, message):
    with pytest.raises(RequestError, match=message):
        draft(PredictionRequest(), Scope(target))


@pytest.mark.sampled(cases=4)
@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("sizes", "reference"),
    [
        ({"asian": 30, "black": 170, "white": 400}, "white"),
        ({"drug": 400, "placebo": 200}, "placebo"),
        ({"current": 300, "former": 200, "never": 100}, "never"),
        ({"I": 100, "II": 300, "III": 200}, "I"),
        ({"I": 20, "II": 380, "III": 200}, "II"),  # the first stage is too rare
        ({"40-59": 300, "60+": 200, "<40": 100}, "<40"),
        ({"no": 30, "yes": 570}, "no"),  # of two levels, the natural one is kept even if it is rare
    ],
)
def test_the_reference_is_natural_or_common(draft, sizes, reference):
    table = draft(level=np.repeat(list(sizes), list(sizes.values()))).settings.table
    assert table.columns["level"].levels[Design(table).reference_of("level")] == reference


@pytest.mark.lengthy
def test_numbers_that_look_like_dates_get_a_hint(draft):
    # Excel's day number 44,000 is in 2020, and the Unix time 1.7e9 is in 2023. A day has 86,400 seconds.
    doubts = draft(seen=44_000 + DAYS % 91, sent=1.7e9 + 86_399 * DAYS).proposal.doubtful
    assert "serial dates" in doubts["seen"]
    assert "seconds since 1970" in doubts["sent"]
    assert describe_numeric_dates("income", Counter(20_000 + 60 * DAYS)) is None


def test_all_warnings_about_a_column_are_reported(tmp_path):
    files = []
    for site in ("east", "north", "west"):
        if site == "north":
            wards = np.where(DAYS % 3 == 0, "b", "a")
        else:  # twenty wards that no other site has, with only two rows each
            wards = [f"{site}{row % 20}" for row in range(40)]
        files.append(tmp_path / f"{site}.csv")
        pd.DataFrame({"ward": wards, "y": np.arange(len(wards)) % 2}).to_csv(files[-1], index=False)
    doubt = draft_trial(tmp_path / "study", files, GLM, Scope()).proposal.doubtful["ward"]
    assert "most of its values at east" in doubt
    assert "most of its values at west" in doubt


def test_stray_texts_leave_a_binary_target_a_category(draft):
    outcomes = np.repeat(["0", "1", "pending"], [400, 197, 3])
    assert draft(PredictionRequest(), Scope("y"), y=outcomes).settings.table.classes == ("0", "1")
