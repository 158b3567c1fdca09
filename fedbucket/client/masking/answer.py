"""A client's unmasking answer for a frozen cohort: its shares of the masks that remain in the sum, and no others.

These are each member's own mask, and the pair masks between a member and an absent client. The answer never covers the
own mask of an absent client, whose update may still arrive, nor the mask of a pair within the cohort.
"""

from collections.abc import Sequence

from fedbucket.client.masking.party import Party
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.masking.cohorts import absent, cohort_sha256
from fedbucket.protocol.masking.numbers import SHARE_BYTES
from fedbucket.protocol.records import Dealt, Shares, UnmaskAnswer, UnmaskRequest


def answer_for(party: Party, request: UnmaskRequest) -> UnmaskAnswer:
    """Return the shares that `party` reveals for the cohort of `request`. The result is deterministic."""
    missing = absent(party.settings.roster, [member.client for member in request.members])
    return UnmaskAnswer(
        federation=request.federation,
        round=request.round,
        client=party.client,
        cohort_sha256=cohort_sha256(request.model_sha256, request.members),
        shares={member.client: _shares(party, member, missing) for member in request.members},
    )


def check_cohort(party: Party, request: UnmaskRequest, own_body: str | None) -> None:
    """Raise ConsentRefused for a cohort that the client must not answer for.

    Args:
        own_body: the body digest of the client's own upload for the round; None if it uploaded nothing.
    """
    settings = party.settings
    members = [member.client for member in request.members]
    asked = next((member.body_sha256 for member in request.members if member.client == party.client), None)
    problem = None
    if members != sorted(set(members)) or not set(members) <= set(settings.roster):
        problem = "its members are not clients of the roster, each once and in order"
    elif len(members) < settings.round.quorum:
        problem = f"it has {len(members)} members, and the quorum is {settings.round.quorum}"
    elif asked is not None and asked != own_body:
        problem = "it holds an update that the client did not upload"
    if problem is not None:
        raise ConsentRefused(
            f"{party.client} refuses to reveal shares for the cohort of round {request.round} of {settings.name}: "
            f"{problem}"
        )


def _shares(party: Party, dealt: Dealt, missing: Sequence[str]) -> Shares | None:
    """Return the shares to reveal of one member's secrets; None if the member dealt invalid shares."""
    roster = party.settings.roster
    place = roster.index(party.client) + 1
    row = party.open(dealt.client, dealt.row, dealt.body_sha256)
    if row is None or len(row) != SHARE_BYTES * (len(roster) + 1) or len(dealt.commitments) != 32 * (len(roster) + 1):
        return None
    shares = [row[start : start + SHARE_BYTES] for start in range(0, len(row), SHARE_BYTES)]
    for number, share in enumerate(shares):
        committed = dealt.commitments[32 * number : 32 * number + 32]
        is_unused = number == roster.index(dealt.client) + 1  # the dealer has no pair with itself
        if not is_unused and committed != party.binding.commitment(dealt.client, number, place, share):
            return None
    pairs = {client: shares[roster.index(client) + 1].hex() for client in missing}
    return Shares(own=shares[0].hex(), pairs=pairs)
