"""The client's two steps of secure aggregation: it uploads a masked update, and then helps to unmask the sum.

Between the steps, the parent fixes the *cohort*: the list of updates that it sums. The client answers with secret
shares that remove the masks from that sum. It answers for only one cohort per round, because the shares for two cohorts
could expose a single update.
"""

from contextlib import suppress
from functools import partial

from fedbucket.client.context import Client
from fedbucket.client.ledger.entries import LedgerSnapshot
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.ledger.releases import Witness, list_upload_witnesses, require_entries, snapshot_checked_ledgers
from fedbucket.client.masking.answer import answer_for, check_cohort
from fedbucket.client.masking.party import Party
from fedbucket.client.masking.upload import masked_file
from fedbucket.client.update import Masks
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document, sha256
from fedbucket.protocol.errors import AlreadyExists, LedgerError, SecondCohort
from fedbucket.protocol.masking.binding import Binding
from fedbucket.protocol.masking.numbers import BODY
from fedbucket.protocol.records import UnmaskRequest
from fedbucket.protocol.settings import Agreement, FederationSettings, Sha256
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.weights.file import open_weights


class Unmasked(Document):
    """A record in private state that names the only cohort of a round for which the client reveals shares."""

    federation: str
    round: int
    cohort_sha256: Sha256


def masks_of(
    client: Client,
    agreement: Agreement,
    settings: FederationSettings,
    round_: int,
    model: bytes,
    model_sha256: str | None = None,
) -> Masks:
    """Return the function that masks the client's update; raises ConsentRefused if its key is not the agreed one."""
    party = _make_party(client, agreement, settings, round_, model_sha256 or sha256(model))
    _open_ledger(client, settings)  # created before any release, so that a missing ledger later means lost state
    return partial(masked_file, party, client.random_bytes)


def answer(
    client: Client, parent: Store, agreement: Agreement, settings: FederationSettings, request: UnmaskRequest
) -> bytes:
    """Return the client's unmasking answer as JSON, after durably recording the one cohort that it is for.

    Raises:
        ConsentRefused: the cohort is invalid, for example smaller than the quorum (`check_cohort`).
        SecondCohort: the client has already answered for a different cohort of this round.
        LedgerError: private state was lost or rolled back, so it is unknown what was already revealed.
    """
    _require_upload_in_state(client, parent, settings, request.round)
    party = _make_party(client, agreement, settings, request.round, request.model_sha256)
    own_body_digest = _read_own_body_digest(client.state, settings.name, request.round)
    check_cohort(party, request, own_body_digest)
    # A stored upload of this round shows that private state is recent. Without one, the earlier uploads must show it.
    uploads = _list_earlier_uploads(client, parent, settings) if own_body_digest is None else []
    unmask_answer = answer_for(party, request)

    # Record the cohort twice before any share leaves: in the ledger's chain, and in an object of its own. If one
    # record is lost, the other still prevents an answer for a second cohort.
    decision = Unmasked(federation=settings.name, round=request.round, cohort_sha256=unmask_answer.cohort_sha256)
    ledger = _read_fresh_ledger(client, settings, uploads)
    ledger.note_unmasked(settings.sha256, request.round, decision.cohort_sha256)
    key = str(keys.Unmasked(settings.name, request.round))
    try:
        client.state.create(key, decision.to_bytes())
        recorded = decision
    except AlreadyExists:  # the first decision wins
        recorded = Unmasked.from_bytes(client.state.read(key), key)
    if recorded != decision:
        raise SecondCohort(
            f"{client.settings.id} already revealed its shares for another set of updates in round {request.round} of "
            f"{settings.name}; with shares for a second set, the coordinator could read single updates"
        )
    return unmask_answer.to_bytes()


def _open_ledger(client: Client, settings: FederationSettings) -> str:
    """Open the ledger that records the unmasked cohorts, if necessary, and return its name.

    Under differential privacy, this is the data set's ledger. Otherwise, a separate ledger is created for the
    federation on first use.
    """
    if settings.uses_dp:
        return client.settings.dataset
    name = keys.masking_ledger_name(settings.name)
    if exists(client.state, str(keys.LedgerEntry(name, 0))):  # opening a ledger writes its entry 0
        return name
    for prefix in (keys.releases(settings.name), keys.unmasked(settings.name)):
        if any(client.state.list(prefix)):
            # The ledger must have existed and is lost. Creating it again would hide that, so let the next read fail.
            return name
    # This ledger is never charged, so its unit and adjacency are only placeholders.
    with suppress(LedgerError):  # already opened by another process
        Ledger(client.state, name).open("client", "replace-one", nonce=client.random_bytes(32))
    return name


def _list_earlier_uploads(client: Client, parent: Store, settings: FederationSettings) -> list[Witness]:
    """Return the witnesses that a charge would check; raises LedgerError if a consortium shows uncharged uploads."""
    if not settings.uses_dp:  # such uploads name no ledger entry
        return []
    if client.study is not None:
        client.study.check_ledger()
    return list_upload_witnesses(parent, settings.name, client.settings.id)


def _read_fresh_ledger(client: Client, settings: FederationSettings, uploads: list[Witness]) -> Ledger:
    """Return the ledger that records the unmasked cohorts, from one fresh listing.

    Raises:
        LedgerError: the ledger was truncated, or lacks the charge of one of the `uploads`. A new entry would then take
            the position of a lost entry.
    """
    name = _open_ledger(client, settings)
    if settings.uses_dp:  # also check that no stored release has lost its charge. Without DP, there are no charges
        snapshot = snapshot_checked_ledgers(client.state, client.entries)
        require_entries(snapshot, uploads)
    else:
        snapshot = LedgerSnapshot(client.entries)
        snapshot.refresh()
    return Ledger(client.state, name, client.entries, snapshot)


def _require_upload_in_state(client: Client, parent: Store, settings: FederationSettings, round_: int) -> None:
    """Raise LedgerError if the parent has the client's upload for the round, but private state has no copy of it."""
    update = keys.Answer(settings.name, client.settings.id, round_)
    release = keys.Release(settings.name, round_)
    if exists(client.state, str(release)):
        return
    # Look for the release again: another process may have stored and uploaded it in between.
    if exists(parent, str(update)) and not exists(client.state, str(release)):
        raise LedgerError(
            f"{update} is in {parent.url}, and {release} is missing in {client.state.url}: private state was lost, or "
            "rolled back; restore it: shares are never revealed twice"
        )


def _make_party(
    client: Client, agreement: Agreement, settings: FederationSettings, round_: int, model_sha256: str
) -> Party:
    if client.study:  # a consortium's study, whose public keys are not in its settings
        context = client.study.masking_context
        study_keys = client.study.masking_keys
    else:
        context = settings.sha256
        study_keys = None
    binding = Binding(context, round_, model_sha256)  # ties the masks to these settings, this round and this model
    return Party(settings, client.settings.id, client.open_key(agreement), binding, study_keys)


def _read_own_body_digest(state: Store, federation: str, round_: int) -> str | None:
    """Return the SHA-256 of the stored upload's masked values and commitments; None if there is no upload.

    With this digest, `check_cohort` refuses a cohort that lists a forged update under the client's name.
    """
    key = str(keys.Release(federation, round_))
    if exists(state, key):
        return open_weights(state, key).layout.metadata.get(BODY)
    return None
