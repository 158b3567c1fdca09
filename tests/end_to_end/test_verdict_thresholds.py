"""No code, level or declared size lets the coordinator place a member's refusal between a table and its neighbour.

In the table of these tests, every count that a schema cannot shift is far from its threshold. So the verdicts on it
and on each neighbour must agree, under every schema. Random schemas would seldom land on a threshold, so each test
turns a *dial*: it lists more and more of a column's values in a field of the schema, as a coordinator would, and
compares the neighbours where the verdict changes. A new field that lists values needs an entry in `DIALS`.
"""

from datetime import date, timedelta
from itertools import product

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from fedbucket.client.consortium.own_codes import declare_codes
from fedbucket.protocol.settings import ClientSettings, FileFormat, Table, validate
from fedbucket.studies.approve.local_checks import run_local_checks
from fedbucket.studies.approve.review import review_study
from fedbucket.studies.members.join_request import count_for_card
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.writing import write_cells
from tests.support.data.tables import NUMERIC, schema, table_settings
from tests.support.studies.member_folders import TABLE, MemberFolders, read_json, run, text

SEEDS = range(3)
ROWS = 64
HALF = ROWS // 2
SPELLINGS = ["".join(letters) for letters in product(*zip("cancer", "CANCER", strict=True))]  # 64 of one word
COLUMNS = {
    "age": [str(20 + row) for row in range(ROWS)],
    "days": [str(row - HALF) for row in range(ROWS)],  # half are negative
    "day": [str(date(2001, 1, 1) + timedelta(row)) for row in range(ROWS)],
    "ward": ["main"] * HALF + [f"w{row}" for row in range(HALF)],
    "disease": ["none"] * HALF + SPELLINGS[:HALF],
    "code": [f"c{row}" for row in range(ROWS)],
    "y": ["0", "1"] * HALF,
}
# The rows of the neighbours: one with a new value in each column, and a copy of each end of the table.
ADDED_ROWS = [
    {"age": "104", "days": "-77", "day": "2003-05-06", "ward": "", "disease": SPELLINGS[-1], "code": "x", "y": "1"},
    {name: cells[0] for name, cells in COLUMNS.items()},
    {name: cells[-1] for name, cells in COLUMNS.items()},
]


def category(*levels, **more):
    return {"kind": "category", "levels": list(levels), **more}


def numbers_as_codes(values):
    return schema({"age": NUMERIC | {"plausible": [1000, 2000], "missing_codes": values}})


def times_as_codes(values):
    survival = {"time": "days", "event": "1", "grid": [5.0]}
    return schema({"age": NUMERIC, "days": NUMERIC | {"missing_codes": values}}, model="survival", survival=survival)


def risks_as_codes(values):
    return schema({"age": NUMERIC | {"missing_codes": values}}, model="validation", validation={"column": "age"})


def dates_as_codes(values):
    return schema({"day": {"kind": "date", "range": ["1950-01-01", "1951-01-01"], "missing_codes": values}})


def codes_that_fill_the_empty_level(values):
    return schema({"ward": category("", "other", missing_codes=values)})


def rare_values_as_levels(values):
    return schema({"ward": category("a", "b", *values)})


def spellings_as_levels(values):
    return schema({"disease": category("cancer", "other", *values)})


def texts_as_numbers(values):
    labels = {f"0.{number:02d}": value for number, value in enumerate(values)}
    return schema({"code": NUMERIC | {"level_labels": labels}})


def rare_values_as_labels(values):
    labels = {f"c{number}": value for number, value in enumerate(values)}
    return schema({"ward": category("a", "b", *labels, level_labels=labels)})


def spellings_as_labels(values):
    labels = {"c": "cancer"} | {f"c{number}": value for number, value in enumerate(values)}
    return schema({"disease": category("other", *labels, level_labels=labels)})


def labels_of_listed_codes(values):
    labels = {value: f"w{HALF - 1 - int(value[1:])}" for value in values[::2]}
    return schema({"ward": category("a", "b", *values, level_labels=labels)})


# Each dial is a function from the listed values to a schema, with the values that it may list.
DIALS = {
    numbers_as_codes: COLUMNS["age"],
    times_as_codes: COLUMNS["days"][:HALF],
    risks_as_codes: COLUMNS["age"],
    dates_as_codes: COLUMNS["day"],
    codes_that_fill_the_empty_level: COLUMNS["ward"][HALF:],
    rare_values_as_levels: COLUMNS["ward"][HALF:],
    spellings_as_levels: SPELLINGS[1:HALF],
    texts_as_numbers: COLUMNS["code"],
    rare_values_as_labels: COLUMNS["ward"][HALF:],
    spellings_as_labels: SPELLINGS[1:HALF],
    labels_of_listed_codes: COLUMNS["ward"][HALF:],
}


def write_table(path, columns, added=None):
    with path.open("w", newline="") as out:
        write_cells({name: [*cells, *([added[name]] if added else [])] for name, cells in columns.items()}, out)
    return path


@pytest.fixture
def neighbours(tmp_path):
    """The table, followed by its neighbours."""
    return [write_table(tmp_path / f"{number}.csv", COLUMNS, row) for number, row in enumerate([None, *ADDED_ROWS])]


def list_edges(observe, low, high):
    """Return two adjacent positions between which `observe` changes; any two if it is the same at both ends."""
    at_high = observe(high)
    while high - low > 1:
        middle = (low + high) // 2
        if observe(middle) == at_high:
            high = middle
        else:
            low = middle
    return low, high


def vary(content, random):
    """Return a schema with random values in the fields that list no values."""
    columns = {}
    for name, column in content["columns"].items():
        if column["kind"] == "numeric":
            column = column | {"range": [0, int(random.integers(1, 200))], "missing": "column"}
        elif column["kind"] == "category":
            column = column | {"exact_codes": bool(random.integers(2))}
        columns[name] = column
    return content | {"columns": columns, "method": 2, "skip_empty_lines": bool(random.integers(2))}


def is_refused(file, content):
    return bool(judge_table(file, validate(Table, content, "table")).problems)


@pytest.mark.lengthy
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("dial", DIALS, ids=lambda dial: dial.__name__)
def test_listed_values_cannot_aim_a_refusal(neighbours, dial, seed):
    values = np.random.default_rng(seed).permutation(DIALS[dial]).tolist()

    def judge(listed, file=neighbours[0]):
        return is_refused(file, vary(dial(values[:listed]), np.random.default_rng(seed)))

    for listed in list_edges(judge, 0, len(values)):
        assert len({judge(listed, file) for file in neighbours}) == 1, values[:listed]


@pytest.mark.parametrize("rows", [9, 10, 19])
def test_the_rows_of_a_code_and_its_label_are_not_added(tmp_path, rows):
    columns = {"ward": ["main"] * 25 + ["1"] * rows + ["icu"] * (19 - rows), "y": ["0", "1"] * 22}
    content = schema({"ward": category("1", "2", level_labels={"1": "icu"})})
    assert is_refused(write_table(tmp_path / "without.csv", columns), content)
    assert is_refused(write_table(tmp_path / "with.csv", columns, {"ward": "icu", "y": "1"}), content)


@pytest.mark.lengthy
@pytest.mark.parametrize("dial", DIALS, ids=lambda dial: dial.__name__)
def test_a_members_own_codes_give_no_aim_either(neighbours, dial):
    values = np.random.default_rng(0).permutation(DIALS[dial]).tolist()
    own_codes = {"age": ["20", "21"], "days": ["-1"], "day": ["2001-01-01"], "ward": ["w0"]}
    declared = declare_codes(ClientSettings(id="a", data="rows.csv"), own_codes).file

    def judge(listed, file=neighbours[0]):
        return is_refused(Source.of(file, declared), dial(values[:listed]))

    for listed in list_edges(judge, 0, len(values)):
        assert len({judge(listed, file) for file in neighbours}) == 1, values[:listed]


@pytest.mark.lengthy
def test_limits_cannot_choose_which_labelled_cells_count(tmp_path):
    """The limits decide how many labelled cells are numbers. The 30 others are far outside."""
    labels = {"days": {code: f"point {code}" for code in range(10, 60)}}
    files = []
    for added in ([], [10], [5000]):
        days = [*range(10, 60), *[5000] * 30, *added]
        files.append(tmp_path / f"{len(files)}.sav")
        frame = pd.DataFrame({"days": days, "y": np.arange(len(days)) % 2}, dtype=float)
        pyreadstat.write_sav(frame, files[-1], variable_value_labels=labels)

    def judge(high, file=files[0]):
        return is_refused(file, schema({"days": NUMERIC | {"plausible": [0, high]}}))

    assert not any(judge(high, file) for high in list_edges(judge, 11, 70) for file in files)


@pytest.mark.lengthy
@pytest.mark.parametrize("added", [[], [250]])
def test_one_value_does_not_make_an_equal_label_count(tmp_path, added):
    """The label "250" is no stray, whereas the one unlabelled value 250 is."""
    wards = [*[1] * 30, *added]
    frame = pd.DataFrame({"ward": wards, "y": np.arange(len(wards)) % 2}, dtype=float)
    pyreadstat.write_sav(frame, tmp_path / "rows.sav", variable_value_labels={"ward": {1: "250"}})
    assert not is_refused(tmp_path / "rows.sav", schema({"ward": category("a", "b")}))


@pytest.mark.parametrize("date_format", ["1%H", "%j", "1%S"])
def test_a_date_format_cannot_select_the_cells_that_count(tmp_path, date_format):
    """The formats read 24, 41 and 41 of the 82 cells, so that one more unreadable cell can be the majority."""
    columns = {"day": [str(number) for number in [*range(100, 141), *range(900, 941)]], "y": ["0", "1"] * 41}
    content = schema({"day": {"kind": "date", "format": date_format}})
    assert not is_refused(write_table(tmp_path / "without.csv", columns), content)
    assert not is_refused(write_table(tmp_path / "with.csv", columns, {"day": "999", "y": "1"}), content)


def test_a_usual_date_format_is_still_judged(neighbours):
    assert is_refused(neighbours[0], schema({"ward": {"kind": "date", "format": "%d.%m.%Y"}}))


def test_a_column_with_agreed_codes_gets_a_warning(neighbours):
    verdict = judge_table(neighbours[0], table_settings(table=numbers_as_codes(["20"])).table)
    assert not verdict.problems
    assert "most values lie outside 1000 to 2000" in verdict.warnings[0]


def test_codes_that_the_site_declares_too_allow_a_refusal(neighbours):
    assert is_refused(Source.of(neighbours[0], FileFormat(missing=("20",))), numbers_as_codes(["20"]))


@pytest.mark.lengthy
@pytest.mark.parametrize("seed", SEEDS)
def test_missing_codes_cannot_aim_the_size_on_a_card(neighbours, seed):
    values = np.random.default_rng(seed).permutation(COLUMNS["age"][1:-1]).tolist()

    def declare(listed, file=neighbours[0]):
        content = schema({"age": NUMERIC | {"missing_codes": values[:listed]}}, classes=0, target="age")
        settings = table_settings(table=content)
        checked = judge_table(file, settings.table).checked
        return count_for_card(ClientSettings(id="a", data=str(file)), checked, settings.table, settings.guarantee)

    for listed in list_edges(declare, 0, HALF):
        assert len({declare(listed, file) for file in neighbours}) == 1, values[:listed]


NETWORK = TABLE | {"model": "logistic", "holdout": "divided"}


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("card", "changes"),
    [(330, {}), (330, {"person": "group"}), (100, {}), (None, {})],
    ids=["a card for sums", "few persons", "an outgrown card", "no size on the card"],
)
def test_a_declared_size_cannot_aim_a_refusal(tmp_path, monkeypatch, card, changes):
    monkeypatch.setattr("fedbucket.studies.approve.local_checks.find_task", lambda *_: "table")
    monkeypatch.setattr("fedbucket.studies.approve.local_checks.task_file", lambda *_: None)  # skips the slow trial
    grove = MemberFolders(tmp_path, examples=card)
    study = grove.start(table=NETWORK | changes)
    grove.sweep("alder")
    member = grove.member("alder")
    columns = {"smoker": ["no", "yes"] * 203, "sick": ["no"] * 203 + ["yes"] * 203, "group": ["a", "b"] * 203}
    added_rows = [{"smoker": smoker, "sick": "yes", "group": group} for smoker, group in [("no", "a"), ("yes", "b")]]

    def is_approvable(size, added=None):
        write_table(tmp_path / "alder/rows.csv", columns, added)
        roster = tuple(entry.model_copy(update={"examples": size}) for entry in study.client)
        settings = study.model_copy(update={"client": roster})
        checks = run_local_checks(member, tmp_path / "alder", settings)
        return not review_study(member, settings, checks).refusals

    too_small, sufficient = list_edges(is_approvable, 1, 1000)
    assert not any(is_approvable(too_small, added) for added in [None, *added_rows])
    assert all(is_approvable(sufficient, added) for added in [None, *added_rows])


@pytest.mark.lengthy
class TestSizeBelowTheCard:
    def propose(self, tmp_path, table, size):
        grove = MemberFolders(tmp_path, examples=500)
        grove.start(table=table, client=[{"id": client, "examples": size} for client in ("alder", "birch")])
        return grove

    def test_it_is_refused_without_reading_rows(self, tmp_path):
        grove = self.propose(tmp_path, NETWORK, 499)
        assert "fewer than the 500 on its card" in text(grove.approve("alder"))
        assert not grove.reservations("alder")
        assert read_json("approve", grove.file("alder"), "--show")["checks"]["data"] == "unchecked"

    @pytest.mark.parametrize(
        ("table", "size", "warns"), [(NETWORK, 499, True), (NETWORK, 500, False), (TABLE, 499, False)]
    )
    def test_the_coordinator_is_warned(self, tmp_path, table, size, warns):
        grove = self.propose(tmp_path, table, 500)
        options = ["--from", "first", "--name", "second", "--set", f"client.alder.examples={size}", "--yes"]
        printed = text(run("start", *options, "--parent", grove.bucket.url))
        assert "second" in printed
        assert ("alder will refuse this study, which declares 499 of its 500 examples" in printed) == warns

    def test_a_model_from_sums_uses_all_rows_and_needs_no_refusal(self, tmp_path):
        assert self.propose(tmp_path, TABLE, 499).approve("alder").exit_code == 0

    def test_an_offer_replaces_the_card(self, tmp_path):
        grove = MemberFolders(tmp_path, examples=400)
        run("offer", grove.file("alder"), "--table", "stays", "--data", tmp_path / "alder/rows.csv", "--yes")
        grove.start(terms={"table": "stays"}, table=NETWORK)
        assert "fewer than the 500 on its offer" in text(grove.approve("alder"))
