"""The warning about a study that ended without averaging any update."""

import pytest

from fedbucket.protocol.endings import RunOutcome


@pytest.mark.parametrize(("reason", "cause"), [("abandoned", "birch: skipped"), ("stopped", "was stopped")])
def test_discarded_first_round_reports_its_cause(reason, cause):
    outcome = RunOutcome(1, reason, ["alder", "birch"], {"alder": "void", "birch": "withdrawn"})
    assert cause in outcome.warning
