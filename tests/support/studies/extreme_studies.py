"""Hypothesis strategies for extreme studies and rows."""

import csv

from hypothesis import strategies as st

from fedbucket.learners.kinds import KINDS, kind_named
from fedbucket.protocol.settings.tables.models import MODELS
from fedbucket.table_models.sums.kind import SumKind
from tests.support.data.tables import NUMERIC, PRIVACY, schema

PRIVATE_SUM_MODELS = [name for name in KINDS if issubclass(kind_named(name), SumKind) and MODELS[name].has_privacy]
PRIVATE_SUM_MODELS.remove("encoder")  # its rows are images or texts: see tests/table_models/encoder
WARD = {"kind": "category", "levels": ["a", "b", "rare"]}
HEADER = ["age", "days", "seen", "ward", "id", "y"]
# Thirty unremarkable rows with the columns of HEADER, two per person.
ORDINARY = [
    [
        30 + n,  # age
        1 + n % 9,  # days
        f"2024-01-{13 + n % 9}",  # seen
        "b" if n % 2 else "a",  # ward
        f"p{n // 2}",  # id
        int(n % 3 == 1),  # y
    ]
    for n in range(30)
]
magnitudes = st.sampled_from([1.0, 50.0, 1e-30, 1e-9, 1e9, 1e30])
numbers = st.one_of(st.just(0.0), magnitudes, magnitudes.map(lambda value: -value))
cells = st.sampled_from(["", "0", "-1", "97", "5e-324", "1e-300", "1e308", "-1e308", "inf", "nan", "x"])
# One further row with the columns of HEADER.
extra_rows = st.tuples(
    cells,
    cells,
    st.sampled_from(["", "0001-01-01", "9999-12-31", "2024-01-20", "x"]),
    st.sampled_from(["", "a", "rare", "x"]),
    st.sampled_from(["", "p0", "new"]),
    st.sampled_from(["0", "1", "", "x", "-1", "1e308"]),
)
ranges = st.lists(numbers, min_size=2, max_size=2, unique=True).map(sorted)
# A numeric column's settings. Each of three groups of fields is present or absent.
numerics = st.builds(
    lambda bounds, scaling, missing: NUMERIC | bounds | scaling | missing,
    st.just({}) | st.fixed_dictionaries({"range": ranges}),
    st.just({}) | st.fixed_dictionaries({"centre": numbers, "scale": magnitudes}),
    st.just({}) | st.fixed_dictionaries({"missing": numbers | st.just("column")}),
)
# Inclusion criteria: none, or one that no ORDINARY row meets but an extra row can meet.
criteria = st.sampled_from([{}, {"age": {"at_least": 97.0, "at_most": 97.0}}, {"ward": {"one_of": ["rare"]}}])


@st.composite
def validations(draw, is_numeric):
    """Draw the settings of a study that validates an existing score. `is_numeric` describes the target."""
    slopes = st.sampled_from([0.0, 0.01, -1e12, 1e12])
    score = {
        "link": "log" if is_numeric else "logit",
        "coefficients": {"age": draw(slopes), "ward": {"a": draw(slopes)}},
    }
    source = draw(st.sampled_from([{"column": "age"}, {"score": score}]))
    section = source | {"by": draw(st.sampled_from([None, "ward"]))}
    if is_numeric:
        return section

    horizon = draw(st.sampled_from([None, 1e-9, 5.0, 1e12]))
    if horizon:
        section |= {"time": "days", "horizon": horizon}
    return section


@st.composite
def studies(draw, model):
    """Draw the settings of a private study, with the most extreme values that a parent may choose."""
    family = draw(st.sampled_from(["binomial", "gaussian", "poisson"]))
    is_numeric = family != "binomial" and "regression" in MODELS[model].tasks
    date = {"kind": "date", "format": draw(st.sampled_from([None, "%Y-%m-%d"]))}
    inputs = {"age": draw(numerics), "days": draw(numerics), "seen": date, "ward": WARD}
    classes = 0 if is_numeric else 2
    table = schema(inputs, classes, model=model, include=draw(criteria))
    if is_numeric:
        table["columns"]["y"] = NUMERIC | {"range": draw(ranges)}
    regression = {"version": draw(st.sampled_from([3, 2])), "ridge": draw(st.just(0.0) | magnitudes)}
    if draw(st.booleans()):
        regression |= {"inputs": ["log(age)", "ward"], "interactions": [["log(age)", "ward"]]}
    grid = draw(st.lists(magnitudes, min_size=1, max_size=3, unique=True).map(sorted))
    sections = {
        "glm": regression | {"family": family},
        "survival": regression | {"time": "days", "event": "1", "grid": grid, "group": "ward"},
    }
    if family == "poisson":
        sections["glm"]["exposure"] = "days"
    if MODELS[model].is_report:
        table["per_site"] = draw(st.booleans())
        sections["validation"] = draw(validations(is_numeric))
    if model in sections:
        table[model] = sections[model]
    if model == "statistics" and draw(st.booleans()):
        table["baseline"] = {"by": "ward"}

    unit = draw(st.sampled_from(["example", "person"]))
    if unit == "person":
        table["person"] = "id"
    privacy = PRIVACY | {"unit": unit, "epsilon": draw(st.sampled_from([4.0, 0.01, 1000.0]))}
    return {"table": table, "privacy": privacy, "rounds": 1 if MODELS[model].is_report else 8}


def write_rows(path, rows, header=HEADER):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([header, *rows])
    return path
