"""A frequent value far from all others is named, whatever its digits."""

import numpy as np
import pytest

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.checks.number_profile import NumberProfile
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.schema.levels import may_flag_censoring, require_event
from tests.support.data.site_tables import draft_study, join_notices

ORDINARY = dict.fromkeys(range(100, 201), 3)

DAY = np.timedelta64(1, "D")


@pytest.mark.parametrize(
    ("rows_by_value", "placeholders"),
    [
        (ORDINARY | {500: 5}, [500]),
        (ORDINARY | {499: 500}, []),  # a top bracket
        (ORDINARY | {20: 50}, []),
        (ORDINARY | {-1: 5}, [-1]),
        (dict.fromkeys(range(18, 73), 9) | {99: 5}, [99]),
        (dict.fromkeys(range(18, 74), 9) | {99: 5}, []),
        (dict.fromkeys(range(0, 600, 5), 9) | {999: 5}, [999]),
        (ORDINARY | {365243: 4}, []),
        (ORDINARY | {0: 20}, [0]),
        (ORDINARY | {0: 300}, []),  # a count that is often 0
        (ORDINARY | {0: 20, 365243: 20}, [0, 365243]),
        (ORDINARY | {5000: 20, 5001: 20}, [5000, 5001]),
        (ORDINARY | {5000: 20, 10**7: 1}, [5000]),
        (ORDINARY | {260: 6, 400: 2}, []),  # a long tail
        (dict.fromkeys(range(10), 9) | {500: 9}, [500]),
        (dict.fromkeys(range(9), 9) | {500: 9}, []),
        ({}, []),
    ],
)
def test_the_rule_holds_across_blocks(rows_by_value, placeholders):
    values = np.repeat([*rows_by_value, np.nan], [*rows_by_value.values(), 9])
    profile = NumberProfile()
    for block in np.array_split(np.random.default_rng(0).permutation(values), 4):
        profile.add(block)
    assert profile.find_placeholders() == placeholders


@pytest.mark.lengthy
@pytest.mark.parametrize(("name", "code"), [("days", "365243"), ("seen", "1900-01-01")])
def test_five_rows_of_a_sampled_column_are_found(tmp_path, name, code):
    days = np.random.default_rng(0).integers(1, 9000, 4000)
    columns = {
        "days": (days / 4).astype(str),
        "seen": (np.datetime64("2000-01-01") + days * DAY).astype(str),
        "y": days % 2,
    }
    columns[name][1:6] = code
    with pytest.raises(RequestError, match=f"--missing {name}={code}"):
        draft_study(tmp_path, [columns])
    study = draft_study(tmp_path, [columns], missing=[(name, [])])
    remedy = f'`missing = ["{code}"]` in [file.columns.{name}]'

    def list_doubts(**declared):
        source = Source.of(tmp_path / "site0.csv", FileFormat(columns={name: declared}))
        return assess(source, study.settings.table).doubts

    (doubt,) = list_doubts(factor=0.7)
    assert remedy in doubt
    assert list_doubts(missing=(code,)) == []


@pytest.mark.lengthy
@pytest.mark.parametrize("rows", [600, 4000], ids=["all rows surveyed", "sampled"])
def test_usual_codes_are_found_in_typical_columns_and_real_extremes_are_not(tmp_path, rows):
    generator = np.random.default_rng(0)
    coded = {
        "born": ((np.datetime64("1940-01-01") + generator.integers(0, 22_000, rows) * DAY).astype(str), "1900-01-01"),
        "age": (generator.uniform(18, 65, rows).round(2), "99"),
        "glucose": (generator.uniform(60, 450, rows).round(1), "999"),
        "height": (generator.uniform(140, 205, rows).round(2), "-1"),
    }
    columns = {name: [*[code] * 6, *values[6:]] for name, (values, code) in coded.items()}
    brackets = [500, 1500, 2500, 3500, 4500, 5500, 6500, 8500, 12_500, 17_500, 30_000]
    columns |= {"income": generator.choice(brackets, rows), "y": generator.integers(0, 2, rows)}
    with pytest.raises(RequestError) as stop:
        draft_study(tmp_path, [columns], target="y")
    study = draft_study(tmp_path, [columns], target="y", missing=[(name, []) for name in ("born", "age", "height")])
    at_site = " ".join(assess(Source.of(tmp_path / "site0.csv", None), study.settings.table).doubts)
    drafted = f"{stop.value} {join_notices(study.notices)}"
    for name, (_, code) in coded.items():
        assert f'missing = ["{code}"]' in at_site
        assert (f"999 in {name!r}" if code == "999" else f"--missing {name}={code}") in drafted
    assert "30000" not in drafted + at_site


@pytest.mark.parametrize(
    "name", ["active", "isActive", "living", "no_event", "NOEVENT", "lost_to_followup", "Lost to follow-up", "not_dead"]
)
def test_a_name_without_the_event_needs_a_level(name):
    with pytest.raises(RequestError, match="may mark censored rows") as stop:
        require_event(name, ["0", "1"], labels={})
    assert stop.value.questions[0].answers[0].value == f"{name}=0"


@pytest.mark.parametrize("name", ["inactive", "graft_loss", "event_no", "node", "died"])
def test_a_name_of_an_event_needs_none(name):
    assert not may_flag_censoring(name, ["0", "1"])
