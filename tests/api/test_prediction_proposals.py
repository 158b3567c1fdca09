"""The settings that `new` proposes for skewed amounts such as costs, and for counts, events, codes and dates."""

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.protocol.errors import RequestError
from fedbucket.table_models.additive import defaults
from fedbucket.table_models.proposals.prediction import PredictionRequest
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.statistics.proposal import StatisticsRequest

pytestmark = pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
RANDOM = np.random.default_rng(0)
COSTS = RANDOM.lognormal(3, 1, 600)
HEIGHTS = RANDOM.normal(170, 10, 600)
CODE_NUMBERS = [f"{number}.{number % 3}" for number in range(10, 60)]  # "10.1", "11.2", "12.0", …
# 250 diagnosis codes, in alphabetical order. A code needs at least 20 rows or persons to become a published level.
CODES = [letter + number for letter in "EIJKN" for number in CODE_NUMBERS]


def propose(y, columns=None, **options):
    """Propose a study of the target `y`, and return its `[table]` settings and the text of its notices."""
    index = np.arange(len(y))
    sites = np.where(index % 2 == 1, "a", "b")
    ages = index % 61 + 20  # 20 to 80
    extra_columns = columns or {}
    frame = pd.DataFrame({"site": sites, "age": ages, "y": y, **extra_columns})
    study = fedbucket.new(frame, site="site", **{"target": "y"} | options)
    return study.settings.table, "\n".join(notice.line for notice in study.notices)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("y", "options", "link", "never_negative"),
    [
        (COSTS, {}, "log", True),
        (HEIGHTS * np.tile([1, 4], 300), {"same_units": ["y"]}, "log", True),  # one site's are four times as large
        (HEIGHTS, {}, "identity", True),
        (COSTS - 12, {}, "identity", False),  # many values are negative
        (COSTS - 12, {"link": "log"}, "log", False),
        (COSTS, {"link": "identity"}, "identity", True),
        (COSTS, {"model": "trees", "privacy": False}, "identity", True),
        (COSTS, {"model": "glm", "privacy": False}, "identity", False),  # a GLM uses neither setting
    ],
)
def test_the_link_follows_the_target(y, options, link, never_negative):
    table, _ = propose(y, **options)
    assert table.link == link
    assert table.never_negative == never_negative


def test_only_a_prediction_of_the_same_target_inherits_the_link():
    table, _ = propose(COSTS, {"height": HEIGHTS})
    assert PredictionRequest().propose_from_schema(table, Scope()).has_log_link
    other = PredictionRequest().propose_from_schema(table, Scope("height"))
    assert other.link == "identity"
    assert other.never_negative is False
    assert StatisticsRequest().propose_from_schema(table, Scope()).link == "identity"


def test_an_exposure_stays_a_number_and_must_be_positive():
    table, notices = propose(COSTS, {"years": np.repeat([0, 2], [30, 570])}, exposure="YEARS")
    assert table.exposure_column == "years"
    assert table.include["years"].above == 0
    assert "leaves out 30\xa0rows" in notices


@pytest.mark.parametrize(
    ("frequencies", "first", "task"),
    [
        ([400, 120, 40, 9, 2, 0, 1], 0, "regression"),
        ([80, 160, 160, 110, 50, 20, 8], 0, "regression"),
        ([550, 45, 5], 0, "regression"),
        ([400, 210, 330, 180, 90, 30, 20, 9, 9], 0, "regression"),
        ([400, 60, 200, 40, 150, 30, 20], 0, "classification"),  # several peaks
        ([60] * 10, 0, "classification"),  # evenly spread
        ([200, 160, 120, 80, 60], 0, "classification"),  # the largest value is still common
        ([400, 120, 40, 20], 1, "classification"),  # no zero
    ],
)
def test_only_a_count_with_a_tail_gets_a_regression(frequencies, first, task):
    """The target takes consecutive values from `first`, and `frequencies` gives the number of rows with each value."""
    table, notices = propose(np.repeat(first + np.arange(len(frequencies)), frequencies))
    assert table.task == task
    assert "pass task=" in notices


def test_classes_on_request_warn_of_the_rows_that_are_left_out():
    table, notices = propose(np.repeat(range(5), [400, 120, 40, 9, 2]), task="classification")
    assert table.solver == 2  # the current solver for three classes or more
    # The classes with 9 and 2 rows are too rare to be published.
    assert "warning: The study leaves out eleven\xa0rows" in notices


@pytest.mark.parametrize(
    ("y", "options", "event"),
    [
        (["bad"] * 100 + ["good"] * 500, {}, "bad"),
        (["bad"] * 250 + ["good"] * 350, {}, "good"),  # neither class is rare
        (["no"] * 100 + ["yes"] * 500, {}, "yes"),  # by convention, "yes" is the event
        (pd.Categorical(["bad"] * 100 + ["good"] * 500, ordered=True), {}, "good"),
        (["bad"] * 100 + ["good"] * 500, {"target": "y=good"}, "good"),
        (pd.Categorical(["bad"] * 100 + ["good"] * 500, ordered=True), {"model": "glm"}, "good"),
    ],
)
def test_the_rare_class_is_the_event_unless_labels_or_options_decide(y, options, event):
    """The event is the class whose probability is predicted. Unless a rule applies, it is the last class in order."""
    table, notices = propose(y, **options)
    assert table.positive_class == event
    if event == "bad":  # it was chosen for being rare, so a notice says how to choose the other class
        assert "target='y=good'" in notices
    else:
        assert "target='y=good'" not in notices


def test_many_codes_are_used_only_on_request():
    codes = np.repeat(CODES, [19] * 10 + [20] * 240)
    y = np.arange(len(codes)) % 3 == 0
    table, notices = propose(y, {"diagnosis": codes})
    assert "diagnosis" not in table.columns
    assert "categories=['diagnosis']" in notices
    table, notices = propose(y, {"diagnosis": codes}, inputs=["diagnosis"])
    assert table.columns["diagnosis"].levels == tuple(CODES[10:])
    assert "warning: 240 levels of 'diagnosis' are published" in notices


def test_frequent_codes_beyond_the_limit_are_not_called_rare():
    # 130 codes are frequent, of which 100 are kept by default. Three codes are rare.
    codes = np.repeat(CODES[:133], [30] * 130 + [5] * 3)
    frame = pd.DataFrame({"diagnosis": codes, "y": np.arange(len(codes)) % 3 == 0})
    summary = " ".join(str(fedbucket.new(frame, sites=2, target="y")).split())
    assert "30 values of 'diagnosis' beyond" in summary
    assert " 3 values of 'diagnosis' that fewer" in summary.replace("three", "3")
    assert "categories=['diagnosis']" in summary


def test_most_frequent_codes_are_kept_in_name_order(monkeypatch):
    monkeypatch.setattr(defaults, "MAX_FEATURES", 124)  # leaves room for 120 codes
    rows_per_code = [20] * 130 + [21] * 60 + [22] * 60  # the last 120 codes are the most frequent
    cells = np.repeat(CODES, rows_per_code)
    codes = pd.Categorical(cells, categories=list(reversed(CODES)), ordered=True)
    table, _ = propose(np.arange(len(codes)) % 3 == 0, {"diagnosis": codes}, categories=["diagnosis"])
    assert table.columns["diagnosis"].levels == tuple(CODES[130:])


def test_a_requested_code_of_one_person_is_not_published():
    # Each code has 20 rows, which all belong to one patient.
    columns = {"diagnosis": np.repeat(CODES, 20), "patient": np.arange(5000) // 20}
    table, notices = propose(np.arange(5000) % 3 == 0, columns, inputs=["age", "diagnosis"], person="patient")
    assert "diagnosis" not in table.columns
    assert "warning: 'diagnosis' is left out" in notices


@pytest.mark.parametrize(
    ("options", "remedy"), [({}, "categories=['area']"), ({"model": "glm", "privacy": False}, "references=")]
)
def test_numeric_codes_get_a_warning_but_measurements_do_not(options, remedy):
    """The column "zip" has the name of a code. "area" has the values of one: repeated integers with irregular gaps."""
    areas = np.tile(np.random.default_rng(0).integers(10_000, 99_999, 20), 30)
    columns = {"area": areas, "zip": np.arange(600) % 40 + 1000, "height": HEIGHTS.round()}
    _, notices = propose(COSTS, columns, **options)
    assert [name for name in columns if f"{name!r} is read as a quantity" in notices] == ["area", "zip"]
    assert remedy in notices
    table, _ = propose(COSTS, columns, categories=["area"])
    assert len(table.columns["area"].levels) == 20


def test_a_date_as_an_input_gets_a_warning():
    _, notices = propose(HEIGHTS, {"admitted": pd.date_range("2021-01-01", periods=600)})
    assert "cannot be extrapolated" in notices


@pytest.mark.parametrize(
    ("options", "error", "nearest"),
    [
        ({"formula": "y ~ age"}, TypeError, "inputs="),
        ({"target": "y ~ age"}, RequestError, "inputs="),
        ({"offset": "age"}, TypeError, "exposure="),
        ({"weights": "age"}, TypeError, "exposure="),
        ({"inputs": ["bs(age, df=4)"]}, RequestError, "model='additive'"),
        ({"inputs": ["ns(age, 3)"], "model": "glm"}, RequestError, "model='additive'"),
    ],
)
def test_an_unsupported_request_names_the_nearest_option(options, error, nearest):
    with pytest.raises(error, match=nearest):
        propose(HEIGHTS, **options)


@pytest.mark.parametrize(("first", "is_warned"), [(2010, True), (1, False)])
def test_a_calendar_year_as_an_input_gets_a_warning(first, is_warned):
    _, notices = propose(HEIGHTS, {"policy_year": first + np.arange(600) % 13})
    has_warning = "cannot be extrapolated" in notices
    assert has_warning == is_warned


@pytest.mark.parametrize(
    ("y", "options", "link"),
    [
        (np.append(COSTS, [-5, -20]), {}, None),
        (np.append(COSTS, [-5, -20]), {"link": "identity"}, "identity"),
        (np.append(COSTS, [-5, -0.1 * COSTS.sum()]), {}, None),
        (np.append(COSTS, [-5, -0.1 * COSTS.sum()]), {"privacy": False}, "identity"),  # an exact total needs no link
        (np.append(COSTS, [-5, -0.3 * COSTS.sum()]), {}, "identity"),
        (np.append(HEIGHTS, [-5, -20]), {}, "identity"),  # the values are not skewed
        (COSTS - 20, {}, "identity"),  # about half of the values are negative
    ],
)
def test_an_amount_with_a_few_refunds_needs_a_link(y, options, link):
    if link is None:
        with pytest.raises(RequestError, match=r"likelier\): link='log'"):
            propose(y, **options)
    else:
        assert propose(y, **options)[0].link == link


@pytest.mark.parametrize(("y", "options"), [(COSTS, {"model": "trees", "privacy": False}), (["a", "b", "c"] * 200, {})])
def test_an_unsuitable_exposure_is_refused_by_its_own_name(y, options):
    with pytest.raises(RequestError, match=r"^exposure"):
        propose(y, exposure="age", **options)


@pytest.mark.parametrize(
    ("factor", "options", "is_warned"),
    [(100, {}, True), (300, {"privacy": False}, False), (5, {}, False)],
)
def test_a_dominant_outlier_is_warned_of_under_privacy(factor, options, is_warned):
    costs = COSTS.copy()
    costs[0] = factor * costs[costs > 0].mean()
    _, notices = propose(costs, **options)
    has_warning = "A few huge values" in notices
    assert has_warning == is_warned


@pytest.mark.parametrize("options", [{}, {"link": "log"}])
def test_outliers_with_a_third_of_the_total_stop_a_private_model(options):
    costs = np.append(COSTS, COSTS.sum() / 2)
    with pytest.raises(RequestError, match=r"^target.* 33\.3.% of the total"):
        propose(costs, **options)
    table, _ = propose(costs, include=["y < 1000"])
    assert table.has_log_link


@pytest.mark.parametrize("criterion", ["age ≥ 30", "age ≤ 70"])
def test_criterion_with_a_unicode_operator_keeps_its_column(criterion):
    table, _ = propose(COSTS, {"height": HEIGHTS}, inputs=["height"], include=[criterion])
    assert list(table.include) == ["age"]
