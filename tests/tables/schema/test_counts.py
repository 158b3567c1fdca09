"""A column called "… number" may be a count or an identifier."""

import numpy as np
import pytest

from fedbucket.tables.schema.proposal import propose


def proposal_with(tmp_path, name, values):
    lines = [f"{name},x,y\n"]
    for row, value in enumerate(values):
        x = row % 7
        y = row % 2
        lines.append(f"{value},{x},{y}\n")
    (tmp_path / "a.csv").write_text("".join(lines))
    return propose([tmp_path / "a.csv"])


@pytest.mark.parametrize(
    ("name", "low", "high", "is_doubted"),
    [
        ("Leukocyte number", 4_000, 11_000, False),
        ("platelet_nr", 150_000, 400_000, False),
        ("dose_number", 0, 40, True),  # unlike leukocytes and platelets, doses are not in the list of counted things
    ],
)
def test_an_evenly_spread_count_is_an_input(tmp_path, name, low, high, is_doubted):
    proposal = proposal_with(tmp_path, name, np.random.default_rng(0).integers(low, high, 120))
    assert proposal.table.columns[name].kind == "numeric"
    if is_doubted:
        assert name in proposal.doubtful
    else:
        assert name not in proposal.doubtful


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("case_number", [row // 3 * 5 for row in range(120)]),  # three rows per case
        ("badge_number", [row * 7 for row in range(120)]),
        ("cell_number", [4_155_550_000 + row * 13 for row in range(120)]),  # telephone numbers, not cell counts
    ],
)
def test_an_identifier_called_number_is_left_out(tmp_path, name, values):
    assert "identifier" in proposal_with(tmp_path, name, values).ignored[name]
