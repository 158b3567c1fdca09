"""Two studies on running functions, approved in Azure without access to the parent's bucket in Google Cloud."""

import json

import pytest

import emulation
from emulation.consortium import MEMBERS, STUDIES, run_consortium
from fedbucket.exchange.errors import RunStopped


@pytest.mark.lengthy
@pytest.mark.skipif(emulation.find_azurite() is None, reason="Azurite is not installed: make azurite")
def test_a_second_study_needs_no_restart_and_its_approvers_no_access_to_the_parents_bucket(tmp_path):
    studies = STUDIES | {"readmission": f"{STUDIES['readmission']} --statistics"}  # the fewest rounds
    outcome = run_consortium(tmp_path / "run", studies)
    assert {study: each.reason for study, each in outcome.endings.items()} == dict.fromkeys(STUDIES, "rounds")
    assert len({each.sha256 for each in outcome.endings.values()}) == 2
    assert (outcome.processes, outcome.refused_requests, outcome.masking_keys_left) == (6, [], 0)
    for client in MEMBERS:
        log = (tmp_path / "run" / client / "functions.log").read_text()
        for event in ("approval_waiting", "study_closed"):
            assert log.count(json.dumps({"event_type": event})[1:-1]) >= 2, (client, event)


def test_a_folder_with_other_files_is_not_removed(tmp_path):
    (tmp_path / "notes.txt").touch()
    with pytest.raises(RunStopped, match="--out"):
        run_consortium(tmp_path)
    assert (tmp_path / "notes.txt").exists()
