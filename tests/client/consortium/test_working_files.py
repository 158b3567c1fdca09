"""Embeddings and checkpoints are deleted when their study ends, or by `client prune` if a function may not delete."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from fedbucket.client.consortium.deciding import record_withdrawal
from fedbucket.deployment.self_hosted.retention import list_working_files
from fedbucket.protocol import keys
from fedbucket.protocol.errors import StoreError
from fedbucket.studies.approve.review import review_study
from fedbucket.studies.approve.review_text import list_sections
from fedbucket.studies.members.member_access import erase_ended_studies, open_member, refresh_study
from tests.support.studies.consortium import DAY, Consortium
from tests.support.studies.member_folders import MemberFolders, run


def store_working_files(state, study):
    for key in (keys.Embeddings(study, 0), keys.ImageDigests(study, 0), keys.Checkpoint(study, 1, 0)):
        state.create(str(key), b"derived from rows")


def start_two(erasable=None):
    """Start two studies with working files, approve only the first, and return the consortium and the member alder.

    Args:
        erasable: the store through which alder deletes files. The default is its private state.
    """
    consortium = Consortium()
    ending = consortium.start()
    waiting = consortium.start("waiting")
    consortium.approve(ending)
    member = consortium.member("alder")
    for study in (ending, waiting):
        store_working_files(member.state, study.name)
    return consortium, replace(member, client=replace(member.client, erasable_state=erasable or member.state))


@pytest.mark.parametrize("how", ["finished", "withdrawn", "expired"])
def test_only_an_ended_studys_files_are_deleted(how):
    consortium, member = start_two()
    if how == "finished":
        consortium.settle()
    elif how == "withdrawn":
        record_withdrawal(member, "grove.first", "tester")
    else:
        consortium.clock.advance(61 * DAY)  # the approval lasts 60 days
    erase_ended_studies(member)
    assert list(list_working_files(member.state, "grove")) == ["grove.waiting"]


def test_a_denied_deletion_is_reported_and_stops_nothing(caplog):
    def deny(key):
        raise StoreError("denied")

    consortium, member = start_two(SimpleNamespace(remove=deny))
    consortium.settle()
    erase_ended_studies(member)
    assert "client prune" in caplog.text


@pytest.mark.parametrize(("client", "named"), [("birch", "client prune"), ("alder", "deletes the training")])
def test_review_states_how_files_are_deleted(tmp_path, client, named):
    """In `MemberFolders`, birch takes part through a cloud function, and alder through `client run`."""
    members = MemberFolders(tmp_path)
    members.start()
    member = open_member(members.file(client))
    review = review_study(member, refresh_study(member, "grove.first"), None)
    # Without its [table] section, the study trains a task's own model, which saves checkpoints.
    with_checkpoints = review.settings.model_copy(update={"table": None})
    assert named in list_sections(replace(review, settings=with_checkpoints))["Retention"][-1]


@pytest.mark.lengthy
def test_client_run_deletes_files_when_the_study_ends(tmp_path):
    members = MemberFolders(tmp_path)
    members.start()
    members.approve("alder")
    state = members.member("alder").state
    store_working_files(state, "grove.first")
    members.step()
    assert list_working_files(state, "grove")
    run("stop", members.bucket.url, "--study", "grove.first", "--yes")
    members.step()
    assert not list_working_files(state, "grove")


@pytest.mark.lengthy
def test_prune_deletes_files_of_ended_and_abandoned_runs(tmp_path):
    """ "abandoned" stands for a run outside the consortium that client.toml does not mention."""
    members = MemberFolders(tmp_path)
    members.start("left")
    members.start("running")
    members.approve("birch", "left")
    run("withdraw", members.file("birch"), "--study", "left", "--yes")
    state = members.member("birch").state
    for name in ("grove.left", "grove.running", "abandoned"):
        store_working_files(state, name)
    assert run("client", "prune", members.file("birch"), "--yes").exit_code == 0
    assert [*list_working_files(state, "grove"), *list_working_files(state, "abandoned")] == ["grove.running"]
