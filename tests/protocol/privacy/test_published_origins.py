"""A published study's warning names the earlier training of its initial weights."""

import pytest

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.origins import Origin
from fedbucket.protocol.privacy.earlier_training import (
    EarlierTraining,
    follow_origins,
    read_earlier_training,
    trace_origins,
    warn_of_continued_training,
    warn_of_earlier_training,
)
from fedbucket.protocol.privacy.statement import Statement
from fedbucket.protocol.stores.memory import MemoryStore
from tests.support.data.tables import table_settings
from tests.support.settings import PRIVATE, federation_settings

FILE = Origin(source="file")


@pytest.fixture
def store():
    return MemoryStore(lambda: 0.0)


@pytest.mark.parametrize(
    ("stored", "fact"), [(None, None), (FILE.to_bytes(), "made outside the study"), (b"{", "not recorded")]
)
def test_warning_follows_the_stored_origin(store, stored, fact):
    if stored:
        store.create(str(keys.Origin("orchard")), stored)
    notices = warn_of_continued_training(store, federation_settings(privacy=PRIVATE))
    assert [notice.code for notice in notices] == (["unknown-origin"] if fact else [])
    assert all(fact in str(notice) for notice in notices)


def test_consortium_study_without_an_origin_is_not_trusted(store):
    study = {"purpose": "A test.", "members_sha256": "0" * 64, "task_sha256": "0" * 64}
    settings = federation_settings(name="cardio.old", inboxes=False, study=study, privacy=PRIVATE)
    (notice,) = warn_of_continued_training(store, settings)
    assert "not recorded" in str(notice)


def test_earlier_training_comes_first_among_the_exceptions():
    statement = EarlierTraining(studies=("old",)).qualify(Statement("ε = 1", (("Timing", ""),)))
    assert list(dict(statement.outside)) == ["What the initial weights had learned", "Timing"]


@pytest.mark.parametrize("make_settings", [federation_settings, table_settings])
def test_study_without_dp_or_initial_weights_needs_no_caveat(store, make_settings):
    settings = make_settings()
    store.create(str(keys.Origin(settings.name)), b"{")
    assert read_earlier_training(store, settings) is None
    assert trace_origins(store, settings, FILE) is None


@pytest.mark.parametrize(
    ("without_dp", "facts"), [((), ["of new, which builds on old", "adds to"]), (("old",), ["old had no differential"])]
)
def test_warning_names_the_earlier_studies(without_dp, facts):
    (notice,) = warn_of_earlier_training(EarlierTraining(studies=("new", "old"), without_dp=without_dp))
    assert notice.code == "unstated-privacy"
    assert [fact for fact in facts if fact not in str(notice)] == []
    assert "unknown" not in str(notice)


@pytest.mark.parametrize(("length", "is_known"), [(99, True), (100, False)])
def test_chain_is_followed_through_at_most_100_origins(store, length, is_known):
    origin = Origin(source="task")
    for number in range(length):
        store.create(str(keys.Origin(f"study-{number}")), origin.to_bytes())
        origin = Origin(source="initial", study=f"study-{number}")
    assert (follow_origins(store, "orchard", origin) is None) == is_known
