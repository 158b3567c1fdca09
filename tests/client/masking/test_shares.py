"""A client encodes its update exactly, and reveals only valid shares of the masks that remain in an agreed sum."""

from dataclasses import replace
from random import Random

import numpy as np
import pytest

from fedbucket.client import threads
from fedbucket.client.masking.answer import answer_for, check_cohort
from fedbucket.client.masking.party import Party
from fedbucket.client.masking.private_key import public_line
from fedbucket.client.masking.upload import deal_shares, masked_file
from fedbucket.client.privacy.disposable import Disposable
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import ConsentRefused, TaskError
from fedbucket.protocol.kinds import planned_round
from fedbucket.protocol.masking.binding import Binding
from fedbucket.protocol.masking.numbers import fixed_point_of, sum_fixed_point
from fedbucket.protocol.masking.shamir import combine
from fedbucket.protocol.masking.streams import OWN, add_mask
from fedbucket.protocol.records import Dealt, UnmaskRequest
from fedbucket.protocol.sums import SUM
from fedbucket.protocol.weights import layout
from tests.support.data.tables import table_settings
from tests.support.federations.masked import FIVE_CLIENTS, key_of, masked_settings
from tests.support.settings import PRIVATE

UNIFORM = {"name": "fedavg", "weights": "uniform"}
MODEL = layout.dump({"weight": np.zeros(4, np.float32)}, {})
COHORT = FIVE_CLIENTS[:4]


def make_party(client="alder", settings=None):
    settings = settings or masked_settings()
    return Party(settings, client, key_of(client), Binding(settings.sha256, 0, sha256(MODEL)))


def deal_to_alder(dealer):
    upload = masked_file(make_party(dealer), Random(dealer).randbytes, {}, MODEL, {})
    tensors = layout.load(upload)
    return Dealt.model_construct(
        client=dealer,
        body_sha256=layout.layout_of(upload).metadata["body"],
        row=tensors["sealed"][0].tobytes(),
        commitments=tensors["commit"][:, 1].tobytes(),
    )


def make_request(members):
    return UnmaskRequest.model_construct(federation="orchard", round=0, model_sha256=sha256(MODEL), members=members)


def sum_without_masks(settings, difference, model):
    """Return the sum of all clients' words, if only alder has a difference."""
    total = 0
    for client in settings.roster:
        own_difference = difference if client == "alder" else {}
        # With zeros as random bytes, the secret of the own mask is 0.
        words = layout.load(masked_file(make_party(client, settings), bytes, own_difference, model, {}))[
            "masked"
        ].copy()
        add_mask(words, OWN, secret=0, first=0, sign=-1)
        total = total + words
    return total.view(f"<i{total.itemsize}")


@pytest.mark.parametrize(("sections", "weight"), [({}, 100), ({"privacy": PRIVATE, "strategy": UNIFORM}, 1)])
def test_words_are_the_nearest_steps_of_the_weighted_difference(sections, weight):
    settings = masked_settings(**sections)
    steps = np.random.default_rng(0).uniform(-1000, 1000, 70_003)
    values = steps * fixed_point_of(settings).step / weight
    difference = {"bias": values[:3], "weight": values[3:]}
    model = layout.dump({name: np.zeros(len(tensor), np.float32) for name, tensor in difference.items()}, {})
    np.testing.assert_array_equal(sum_without_masks(settings, difference, model), np.rint(steps))


def test_each_span_continues_the_masks(monkeypatch):
    """If the masks started again in every span, the difference between two spans would be unmasked."""
    in_one_span = masked_file(make_party(), bytes, {}, MODEL, {})
    monkeypatch.setattr(threads, "SPAN_ELEMENTS", 3)
    in_two_spans = masked_file(make_party(), bytes, {}, MODEL, {})
    np.testing.assert_array_equal(layout.load(in_two_spans)["masked"], layout.load(in_one_span)["masked"])


def test_table_sum_is_not_weighted():
    settings = table_settings(FIVE_CLIENTS, quorum=4, masked=True)
    planned = planned_round(settings, 0)
    steps = np.arange(planned.size) - 3
    difference = {SUM: steps * sum_fixed_point(settings, planned).step}
    np.testing.assert_array_equal(sum_without_masks(settings, difference, MODEL), steps)


@pytest.mark.parametrize(("container", "remaining"), [(dict, ["weight"]), (Disposable, [])])
def test_only_a_disposable_difference_is_used_up(container, remaining):
    difference = container(weight=np.ones(4))
    masked_file(make_party(), bytes, difference, MODEL, {})
    assert list(difference) == remaining


@pytest.mark.parametrize("sign", [1, -1])
def test_value_at_the_limit_of_the_sum_is_refused(sign):
    settings = masked_settings(COHORT, strategy=UNIFORM)
    limit = 2.0**62 / len(COHORT) * fixed_point_of(settings).step
    with pytest.raises(TaskError, match="too large"):
        masked_file(make_party(settings=settings), bytes, {"weight": np.array([0, 0, 0, sign * limit])}, MODEL, {})


def test_secret_needs_exactly_the_threshold_of_shares():
    settings = masked_settings(quorum=5, secure_aggregation={"threshold": 4})
    rows, _ = deal_shares(make_party(settings=settings), [12345], Random(0).randbytes)
    shares = list(enumerate(map(int.from_bytes, rows), start=1))
    assert combine(dict(shares[:4])) == 12345
    assert combine(dict(shares[:3])) != 12345


def test_place_of_the_pair_with_itself_holds_zeros():
    dealt = deal_to_alder("birch")
    row = make_party().open("birch", dealt.row, dealt.body_sha256)
    assert row[2 * 32 : 3 * 32] == bytes(32)
    assert dealt.commitments[2 * 32 : 3 * 32] == bytes(32)


@pytest.mark.parametrize("fault", ["short row", "short commitments", "first commitment", "last commitment"])
def test_invalid_shares_of_one_dealer_are_not_revealed(fault):
    members = [deal_to_alder(dealer) for dealer in COHORT]
    dealt = members[1]
    row = make_party().open("birch", dealt.row, dealt.body_sha256)
    changes = {
        "short row": {"row": make_party("birch").seal("alder", row[:-32], dealt.body_sha256)},
        "short commitments": {"commitments": dealt.commitments[:-32]},
        "first commitment": {"commitments": bytes(32) + dealt.commitments[32:]},
        "last commitment": {"commitments": dealt.commitments[:-32] + bytes(32)},
    }
    members[1] = dealt.model_copy(update=changes[fault])
    shares = answer_for(make_party(), make_request(members)).shares
    assert shares.pop("birch") is None
    assert [list(revealed.pairs) for revealed in shares.values()] == [["elm"]] * 3


def test_cohort_may_hold_every_site_but_no_stranger_or_outsider():
    def check(party, clients):
        members = [Dealt.model_construct(client=client, body_sha256="0" * 64) for client in clients]
        check_cohort(party, make_request(members), own_body="0" * 64)

    check(make_party(), FIVE_CLIENTS)
    with pytest.raises(ConsentRefused, match="only sites of the roster"):
        check(make_party(), [*COHORT, "fir"])
    without_elm = replace(make_party(), study_keys={client: public_line(key_of(client)) for client in COHORT})
    check(without_elm, COHORT)
    with pytest.raises(ConsentRefused, match="started without"):
        check(without_elm, FIVE_CLIENTS)


def test_outsider_gets_a_random_key_and_members_keep_theirs():
    party = replace(make_party(), study_keys={client: public_line(key_of(client)) for client in COHORT})
    first, second = (party.with_stand_ins(Random(seed).randbytes) for seed in (1, 2))
    assert first.pair_secret("elm") != second.pair_secret("elm")
    assert first.pair_secret("birch") == make_party("birch").pair_secret("alder")
    upload = masked_file(party, Random(1).randbytes, {}, MODEL, {})
    assert len(layout.load(upload)["sealed"]) == len(FIVE_CLIENTS)


def test_wrong_private_key_masks_nothing():
    with pytest.raises(ConsentRefused, match="private key does not match"):
        masked_file(replace(make_party(), key=key_of("birch")), bytes, {}, MODEL, {})
