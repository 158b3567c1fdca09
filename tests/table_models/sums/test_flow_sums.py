"""The *flow* counts the used rows, and the rows left out for each reason. Without noise, it counts every row once."""

import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from fedbucket.learners.kinds import kind_of
from fedbucket.reports.content.reader import read_findings
from tests.support.data.tables import NUMERIC, TableFederation, schema, table_settings

COLUMNS = {"age": NUMERIC, "ph": NUMERIC, "ward": {"kind": "category", "levels": ["a", "b"]}}
SURVIVAL = {"time": "age", "event": "1", "grid": [50.0, 90.0], "group": "ward"}
SCORE = {"link": "log", "coefficients": {"ph": -1.0, "ward": {"b": 0.5}}}
STUDIES = {
    "additive": {},
    "trees": {"model": "trees"},
    "glm": {"model": "glm", "glm": {"family": "binomial", "inputs": ["log(ph)", "ward"], "ridge": 1.0}},
    "cox": {"model": "survival", "survival": SURVIVAL | {"ridge": 1.0}},
    "curves": {"model": "survival", "survival": SURVIVAL | {"inputs": []}},
    "statistics": {"model": "statistics", "per_site": True, "baseline": {"by": "ward"}},
    "counts": {"model": "counts", "outcome_required": False},
    "column": {"model": "validation", "per_site": True, "validation": {"column": "ph", "by": "ward"}},
    "score": {"model": "validation", "validation": {"score": SCORE, "time": "age", "horizon": 60.0}},
}
# Valid and invalid values for the columns id, age, ph, ward and y.
CELLS = [
    ["p1", "p2", "p3", ""],
    ["40", "70", "90", "10", "-1", ""],
    ["0.3", "0", "-2", "55", "x", ""],
    ["a", "b", "other", ""],
    ["0", "1", "unknown", ""],
]


@pytest.mark.sampled(cases=3)
@pytest.mark.lengthy
@pytest.mark.parametrize("name", STUDIES)
@settings(max_examples=2, deadline=None, phases=[Phase.generate])
@given(seed=st.integers(0, 1000))
def test_the_flow_adds_up_to_the_rows_in_the_files(name, seed):
    table = schema(COLUMNS, include={"age": {"at_least": 18.0}}, person="id", **STUDIES[name])
    rounds = 2 if name in ("additive", "trees", "glm", "cox") else 1  # the other studies fit no model
    study = table_settings("ab", rounds, privacy={"mechanism": "none"}, table=table)
    generator = np.random.default_rng(seed)
    usual = []
    for row in range(150):
        ward = "a" if row % 2 == 0 else "b"
        outcome = 1 if row % 3 == 1 else 0
        usual.append(f"q{row},{generator.integers(20, 90)},{generator.random():.3f},{ward},{outcome}")
    awkward_lines = []
    for _ in range(100):
        cells = [generator.choice(candidates) for candidates in CELLS]
        if any(cells):  # leave out a line that has only empty cells
            awkward_lines.append(",".join(cells))
    with tempfile.TemporaryDirectory() as folder:
        federation = TableFederation(Path(folder), study, rows=0)
        for file, site_lines in zip(federation.files.values(), (usual, usual[:5]), strict=True):
            file.write_text("\n".join(["id,age,ph,ward,y", *site_lines, *awkward_lines]) + "\n")
        federation.start().run()
    fields = kind_of(study).read_results(federation.parent_bucket, study.total_rounds)
    total = 155 + 2 * len(awkward_lines)  # the two sites have 150 and 5 usual rows, and both have the awkward rows
    flow_counts = fields["row_flow"]["counts"].values()
    assert sum(count["value"] for count in flow_counts) == pytest.approx(total)
    first, *later = read_findings(study, fields).flow.stages
    assert first.count == str(total)
    reasons = [reason for stage in (first, *later) for reason, _ in stage.exclusions]
    # Every reason except "Held out for evaluation" ends with the responsible columns, in parentheses.
    assert all(reason.endswith(")") for reason in reasons if "Held" not in reason)
