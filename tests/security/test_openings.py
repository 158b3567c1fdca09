"""What a coordinator gains from a masked study that can start without some members: nothing."""

import pytest

from fedbucket.aggregator.next_model import read_summary
from fedbucket.client.masking.answer import check_cohort
from fedbucket.client.masking.party import Party
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import read_opening
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.masking.numbers import count_honest_clients, threshold
from fedbucket.protocol.records import UnmaskRequest
from fedbucket.protocol.stores import exists
from tests.support.studies.consortium import MASKED
from tests.support.studies.openings import MEMBERS, QUORUM, LargeConsortium

pytestmark = pytest.mark.lengthy


def run_without(outsider, hidden=None, approvals=QUORUM):
    consortium = LargeConsortium()
    consortium.hidden = hidden or {}
    settings = consortium.start_masked(approvals, rounds=1)
    consortium.approve(settings, *(client for client in MEMBERS if client != outsider))
    if outsider:
        consortium.decline(settings, outsider)
    consortium.settle()
    consortium.settle(after=settings.round.deadline)
    return consortium, settings


@pytest.fixture
def stand_ins(monkeypatch):
    """The parties as they mask their updates, by client."""
    parties = {}
    with_stand_ins = Party.with_stand_ins

    def record(party, random_bytes):
        parties[party.client] = with_stand_ins(party, random_bytes)
        return parties[party.client]

    monkeypatch.setattr(Party, "with_stand_ins", record)
    return parties


def test_each_site_draws_its_own_key_for_an_outsider(stand_ins):
    consortium, settings = run_without("larch")
    assert consortium.ending(settings) == ("rounds", 1)
    assert len({party.study_keys["larch"] for party in stand_ins.values()}) == len(MEMBERS) - 1


def test_the_setting_changes_neither_the_threshold_nor_the_noise():
    consortium = LargeConsortium()
    some, every = (
        consortium.settings(quorum=QUORUM, terms={"approvals": approvals}, **MASKED) for approvals in (QUORUM, "all")
    )
    assert (threshold(some), count_honest_clients(some)) == (threshold(every), count_honest_clients(every))
    assert some.guarantee == every.guarantee


def test_a_site_refuses_a_cohort_that_lists_an_outsider():
    consortium, settings = run_without("larch")
    key = str(keys.UnmaskRequest(settings.name, "alder", 0))
    request = UnmaskRequest.from_bytes(consortium.bucket.read(key), key)
    party = Party(settings, "alder", None, None, read_opening(consortium.bucket, settings.name).masking_keys)
    own_body = request.members[0].body_sha256
    check_cohort(party, request, own_body)
    # An outsider among the members would let the cohort omit one more site that did take part.
    padding = request.members[-1].model_copy(update={"client": "larch"})
    padded = request.model_copy(update={"members": (*request.members[: QUORUM - 1], padding)})
    with pytest.raises(ConsentRefused, match="a site that the study started without"):
        check_cohort(party, padded, own_body)


def test_an_outsider_is_asked_for_no_shares():
    consortium, settings = run_without("larch")
    assert exists(consortium.bucket, str(keys.UnmaskRequest(settings.name, "alder", 0)))
    assert not exists(consortium.bucket, str(keys.UnmaskRequest(settings.name, "larch", 0)))


def test_sites_refuse_an_opening_with_too_few_members():
    consortium, settings = run_without(None, dict.fromkeys(MEMBERS, ("hazel", "larch")), approvals=QUORUM + 1)
    assert not any(consortium.charged_rounds(settings).values())
    (refusal,) = consortium.refusals
    assert "with 5 ready sites; expected at least 6" in refusal


@pytest.mark.parametrize("deceived", range(1, len(MEMBERS) - 1))
def test_different_openings_never_give_one_sum(deceived):
    others = MEMBERS[:deceived]
    consortium, settings = run_without(None, dict.fromkeys(others, ("larch",)))
    consortium.settle(after=settings.longest_wait)
    averaged = set(read_summary(consortium.bucket, settings.name, 0).averaged)
    assert not averaged & set(others)
    assert len(averaged) == 0 or len(averaged) >= QUORUM


def test_a_site_keeps_the_first_opening_that_it_sees():
    consortium, settings = run_without(None, {"alder": ("larch",)})
    kept = consortium.states["alder"].read(str(keys.Opening(settings.name)))
    consortium.hidden = {"alder": ("hazel",)}
    consortium.settle(after=settings.round.deadline)
    assert consortium.states["alder"].read(str(keys.Opening(settings.name))) == kept
    assert b"hazel" in kept
    assert consortium.charged_rounds(settings)["alder"] == [0]
