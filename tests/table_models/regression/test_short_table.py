"""The terminal's short table of a regression keeps the rows that matter."""

from dataclasses import replace

import pytest

from fedbucket.learners.results.names import Names
from fedbucket.reports.render.text import abridge_table
from fedbucket.table_models.regression.coefficients import Coefficient, Estimates
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.output.term_table import TermTable
from tests.support.data.tables import NUMERIC, table_of, table_settings

INPUTS = {"age": NUMERIC, "dose": NUMERIC, "ward": {"kind": "category", "levels": list("pqrstu")}}
# Each term's estimate and z. Age has the smallest effect per step, and the strongest evidence among the inputs.
EFFECTS = {
    "age": (0.02, 21),
    "dose": (0.1, 0.2),
    "ward: q": (2.0, 1.4),
    "ward: r": (1.0, 3),
    "ward: s": (-1.0, 4),
    "ward: t": (1.0, 2),
    "ward: u": (1.0, 1),
    "site: b": (3.0, 40),
    "site: c": (3.0, 30),
}


def abridge(max_lines, main_input=None, prefix=""):
    section = {"family": "binomial", "version": 2, "site_effects": ["a", "b", "c"], "inputs": list(INPUTS)}
    table = table_of(INPUTS, model="glm", glm=section | {"main_input": main_input})
    coefficients = []
    for term, (value, z) in EFFECTS.items():
        error = abs(value) / z
        interval = {"low": value - 2 * error, "high": value + 2 * error}
        coefficients.append(
            Coefficient.model_construct(term=term, estimate=value, standard_error=error, p_value=0.5, **interval)
        )
    estimates = Estimates.model_construct(ratio="odds ratio", coefficients=coefficients, spreads={})
    terms = TermTable(Design(table), estimates, Names(table_settings()))
    shown = terms.tabulate("Odds ratios", (), main_input)
    long_rows = [replace(row, full_label=prefix + (row.full_label or row.label)) for row in shown.rows]
    _heading, *rows, omitted = abridge_table(replace(shown, rows=long_rows), max_lines)
    return [row.strip().split("  ")[0] for row in rows], omitted.strip()


def test_the_strongest_inputs_stay():
    rows, omitted = abridge(max_lines=5)
    assert rows == ["ward, r vs p", "ward, s vs p", "age, per unit"]
    assert omitted == "and 4 more terms and 2 more site effects in the report"


@pytest.mark.parametrize(("main_input", "leading"), [("dose", "dose, per unit"), ("ward", "ward, s vs p")])
def test_the_main_input_leads_without_crowding_out_the_strongest(main_input, leading):
    rows, _ = abridge(max_lines=4, main_input=main_input)
    assert rows == [leading, "age, per unit"]


def test_site_effects_are_omitted_first():
    rows, omitted = abridge(max_lines=9)
    assert len(rows) == 7
    assert omitted == "and 2 more site effects in the report"


def test_a_long_label_keeps_its_unit_or_comparison():
    rows, _ = abridge(max_lines=5, prefix="How many, if any? " * 8)
    assert [row.partition("…")[2] for row in rows] == [", r vs p", ", s vs p", ", per unit"]
