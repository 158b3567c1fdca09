"""A partial approval is a limit that every party knows, and nobody pays for rounds that cannot give a model.

A partial approval covers only a study's first rounds. `consortium.ending` returns (reason, number of the final model).
The reason "rounds" means that the study completed all its rounds. By default, the quorum needs all three members.
"""

import pytest

from fedbucket.aggregator.diagnostics import inspection
from fedbucket.aggregator.studies import propose
from fedbucket.client.consortium import relay
from fedbucket.client.consortium.deciding import record_withdrawal
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.approved_rounds import count_rounds_for_model
from fedbucket.protocol.consortium.records import Opening, read_opening
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.settings import Budget
from fedbucket.reports.runs.watch import status_of
from fedbucket.studies.monitor.status_text import status_table
from fedbucket.studies.propose.start import first_model
from tests.support.data.tables import PATIENTS, PRIVACY, schema
from tests.support.settings import CLIENTS
from tests.support.studies.consortium import MASKED, Consortium


def approve_partly(consortium, settings, rounds):
    """Let alder approve only the first `rounds` rounds, and the other members all rounds."""
    consortium.approve(settings, "alder", rounds=rounds)
    consortium.approve(settings, *settings.roster[1:])


def table_study():
    consortium = Consortium(budget=Budget(unit="example", adjacency="add-or-remove", epsilon=9.0, delta=1e-5))
    settings = consortium.settings(privacy=PRIVACY, table=schema(PATIENTS), terms={"task_sha256": None})
    propose(consortium.bucket, settings, first_model(None, settings))
    return consortium, settings


@pytest.mark.lengthy
@pytest.mark.parametrize("sections", [{}, MASKED], ids=["plain", "masked"])
@pytest.mark.parametrize("stays_online", [True, False])
def test_the_others_finish_without_a_member_whose_rounds_are_over(sections, stays_online):
    consortium = Consortium([*CLIENTS, "doug", "elm"])
    settings = consortium.start(quorum=4, rounds=4, **sections)
    approve_partly(consortium, settings, rounds=2)
    consortium.sweep_clients()
    consortium.deliver_until(keys.Model(settings.name, 2))
    consortium.offline = set() if stays_online else {"alder"}
    consortium.settle()
    assert consortium.ending(settings) == ("rounds", 4)
    trained_rounds = consortium.learners["alder"].calls
    assert consortium.charged_rounds(settings)["alder"] == trained_rounds == [0, 1]
    assert {check.verdict for check in inspection.verify(consortium.bucket, settings.name)} == {"good"}
    for store in (consortium.bucket, consortium.states["birch"]):
        assert "approved only up to round 2: alder" in status_table(status_of(store, settings.name, None))


def test_nobody_pays_for_a_round_that_cannot_have_a_quorum():
    consortium = Consortium()
    settings = consortium.start(rounds=5, **MASKED)
    approve_partly(consortium, settings, rounds=2)
    consortium.settle()
    assert consortium.ending(settings)[0] == "abandoned"
    assert consortium.charged_rounds(settings) == {client: [0, 1] for client in CLIENTS}
    consortium.assert_clean()


def test_table_study_ends_uncharged_if_training_is_not_approved():
    consortium, settings = table_study()
    assert count_rounds_for_model(settings) == settings.total_rounds - 2  # the last two rounds only evaluate
    approve_partly(consortium, settings, count_rounds_for_model(settings) - 1)
    consortium.settle()
    assert consortium.ending(settings) == ("unapproved", 0)
    assert read_opening(consortium.bucket, settings.name).declined == {}
    shown = status_table(status_of(consortium.bucket, settings.name, None))
    assert f"approved only up to round {count_rounds_for_model(settings) - 1}" in shown
    assert not any(consortium.charged_rounds(settings).values())
    consortium.assert_clean()


@pytest.mark.parametrize(("published_rounds", "reason"), [(1, "too few of its rounds"), (None, "not signed")])
def test_a_parent_can_neither_ignore_nor_hide_the_limit(published_rounds, reason):
    consortium, settings = table_study()
    approve_partly(consortium, settings, rounds=1)
    consortium.sweep_clients()
    # A dishonest parent starts the study anyway. It publishes alder's limit of one round, or removes the limit.
    uploaded = {client: consortium.bucket.read(str(keys.Decision(settings.name, client))) for client in CLIENTS}
    ready = {client: relay.Decision.from_bytes(data, client) for client, data in uploaded.items()}
    ready["alder"] = ready["alder"].model_copy(update={"rounds": published_rounds})
    opening = Opening(federation=settings.name, outcome="started", ready=ready, declined={}, silent=())
    consortium.bucket.create(str(keys.Opening(settings.name)), opening.to_bytes())
    with pytest.raises(ConsentRefused, match=reason):
        relay.prepare_study(consortium.member("birch"), settings.name)


@pytest.mark.parametrize("reason", ["withdrawn", "expired"])
def test_an_approval_that_ended_before_it_was_sent_is_no_decline(reason):
    consortium, settings = table_study()
    consortium.approve(settings, "alder", **({"expires_at": 1} if reason == "expired" else {}))
    if reason == "withdrawn":
        record_withdrawal(consortium.member("alder"), settings.name, "Dr Ash")
    consortium.settle()
    assert read_opening(consortium.bucket, settings.name).declined == {"alder": reason}
