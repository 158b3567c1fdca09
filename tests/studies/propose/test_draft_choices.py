"""`start` chooses a draft's quorum and sampling again for the real members, unless the user has chosen them."""

import numpy as np
import pytest

import fedbucket
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import MemberEntry, Members
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.settings import read_toml
from fedbucket.protocol.stores import open_store, put
from fedbucket.studies.propose.preparation import FromDraft, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest


def write_draft(folder, sites, examples, **options):
    clients = {f"pilot-{number}": examples for number in range(sites)}
    return fedbucket.new_from_model(folder / "draft", {"w": np.zeros(4, np.float32)}, clients, clip_norm=1.0, **options)


def propose(file, sites, examples, changes=None):
    entries = tuple(
        MemberEntry(id=f"site-{number:02}", signing_key=f"ed25519:{number:064}", examples=examples)
        for number in range(sites)
    )
    members = Members(consortium="net", id="1" * 64, members=entries)
    store = open_store(file.with_name("bucket").as_uri())
    put(store, str(keys.Members("net", 0)), members.to_bytes())
    basis = FromDraft(store, members, read_toml(file), file)
    return prepare_study(basis, StudyRequest(purpose="Try", changes=changes or {}))


@pytest.mark.parametrize(
    ("pilots", "chosen", "members", "expected"),
    [
        (3, None, 20, 16),
        (12, None, 20, 16),
        (2, None, 20, 16),
        (3, None, 7, 6),
        (5, None, 3, 3),
        (5, 4, 20, 16),
        (20, 12, 20, 12),
    ],
)
def test_quorum_suits_the_members(tmp_path, pilots, chosen, members, expected):
    draft = write_draft(tmp_path, pilots, 100, quorum=chosen)
    assert propose(draft, members, 100).settings.round.quorum == expected


@pytest.mark.lengthy
def test_proposed_share_limits_the_epsilon_if_masks_fail(tmp_path):
    draft = write_draft(tmp_path, 2, 6000)
    prepared = propose(draft, 20, 6000)
    unsampled = propose(draft, 20, 6000, {"privacy.sampling_probability": 1})
    assert 1 < epsilon_if_masks_fail(prepared.settings) / epsilon_if_masks_fail(unsampled.settings) <= 1.5
    assert "instead of 0.1" in prepared.notes[-1]


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("pilot_size", "chosen", "member_size", "expected"),
    [(6000, None, 100, None), (100, None, 6000, 0.1), (6000, 0.1, 100, 0.1), (100, 1, 6000, None)],
)
def test_only_a_proposed_share_follows_the_sizes(tmp_path, pilot_size, chosen, member_size, expected):
    draft = write_draft(tmp_path, 2, pilot_size, sampling_probability=chosen)
    assert propose(draft, 2, member_size).settings.privacy.sampling_probability == expected


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("line", "expected"),
    [("sampling_probability = 1.0", None), ("sampling_probability = 0.5", 0.5), ('adjacency = "replace-one"', None)],
)
def test_edits_of_the_draft_are_kept(tmp_path, line, expected):
    draft = write_draft(tmp_path, 2, 100)
    draft.write_text(draft.read_text().replace("proposed_sampling", f"{line}\nproposed_sampling"))
    assert propose(draft, 2, 6000).settings.privacy.sampling_probability == expected
