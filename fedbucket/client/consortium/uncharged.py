"""Detect lost charges, by comparing a member's ledgers with its own decisions and uploads in the parent buckets.

Private state that was restored from a backup is internally consistent, but lacks the charges of all studies since the
backup. A member that has lost its machine and joined again lacks all charges, and cannot recognise its old signature.
Each such study gets an `Uncharged` record in private state, so that it is also visible to an approver who cannot read
the parent bucket.

`client.entries` is an in-memory cache of the ledgers. Its `free_studies` remembers the studies that cost no budget,
each with the rounds that had been uploaded when it was examined.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from fedbucket.client.consortium.bindings import BoundTable
from fedbucket.client.context import Client
from fedbucket.client.ledger.chain import Chain
from fedbucket.client.ledger.entries import LedgerSnapshot
from fedbucket.client.ledger.ledger import ENTRY, list_chains, read_chains
from fedbucket.client.ledger.without_dp import record_without_dp
from fedbucket.client.table_choice import find_table_name
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Decision, Opening, list_studies
from fedbucket.protocol.deletions import is_deleted
from fedbucket.protocol.documents import Document, find
from fedbucket.protocol.errors import (
    AlreadyExists,
    InvalidDocument,
    InvalidTensorFile,
    LedgerError,
    NotFound,
    ObjectTooLarge,
    StoreError,
)
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import Agreement, FederationName, FederationSettings, Membership, Sha256
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.weights.file import open_weights


class Uncharged(Document):
    """`decisions/uncharged.json`: the member took part in a study whose charges the ledger lacked.

    Attributes:
        settings_sha256: the settings digest in the member's signed decision or, if there is no such decision, the
            digest of the published settings.
        approved_rounds: how many rounds, from the first, the member may have released.
        uploaded_rounds: the rounds whose updates were in the parent bucket.
    """

    federation: FederationName
    settings_sha256: Sha256
    approved_rounds: int
    uploaded_rounds: tuple[int, ...]


class OtherPersons(Document):
    """`approvals/other-persons.json`: a person has confirmed that an uncharged study used other persons' data."""

    federation: FederationName
    approver: str
    decided_at: int


@dataclass(frozen=True)
class _LedgerSummary:
    """A summary of all ledgers.

    Attributes:
        studies: the studies that the ledgers know. Approving a study reserves its cost, so these are the studies that
            ever had a reservation. A study that `privacy restore` has charged may have no reservation, and is
            recognised by its charge for round 0.
        rounds: each charged (study, round).
    """

    studies: set[str]
    rounds: set[tuple[str, int]]

    def covers(self, study: str, uploaded: tuple[int, ...]) -> bool:
        """Return whether the ledgers know the study, and have a charge for each of its `uploaded` rounds."""
        if study not in self.studies:
            return False
        return all((study, round_) in self.rounds for round_ in uploaded)


def require_complete_ledger(
    client: Client, study: str, *, in_round: bool = False, approvals: Store | None = None
) -> None:
    """Raise LedgerError if charges are missing. Only the bucket of this study's consortium must be reachable.

    Args:
        in_round: whether to skip the studies that are known to be charged or to cost nothing; see `compare_ledger`.
        approvals: as in `list_uncharged`.
    """
    for membership in client.settings.consortium:
        try:
            compare_ledger(client, membership, in_round=in_round)
        except StoreError, OSError:
            if membership.name == keys.consortium_of(study):
                raise
    problem = describe_uncharged(list_uncharged(client, approvals))
    if problem:
        raise LedgerError(problem)


def compare_ledger(client: Client, membership: Membership, *, in_round: bool = False) -> None:
    """Record each study of a consortium whose charges are missing, and copy its settings. Reads the parent bucket.

    Args:
        in_round: whether the caller is answering a round. Studies are then skipped if the cache shows that they are
            charged or cost nothing. A stale cache does no harm: the round lists the ledgers again before its charge,
            and repeats this comparison if they have lost an entry.
    """
    # `open_parent` takes an agreement, but does not use its task.
    parent = client.open_parent(Agreement(federation=membership.name, task="", parent=membership.parent))
    uploads = _list_uploads(parent, membership.name, client.settings.id)
    if in_round:
        uploads = _drop_known_studies(client, uploads)
        if not uploads:
            return
    else:  # an opening outlasts a folder of uploads that was emptied
        for study in list_studies(parent, membership.name):
            with suppress(InvalidDocument, ObjectTooLarge):  # no client answers a study with an unreadable opening
                if study not in uploads and _is_in_opening(client, parent, study):
                    uploads[study] = ()
    # A round is charged before its upload, so ledgers that are read after the listing must cover every listed upload.
    ledgers = _read_ledgers(client)
    for study, uploaded in uploads.items():
        is_accounted_for = ledgers.covers(study, uploaded) or exists(client.state, str(keys.Uncharged(study)))
        if not is_accounted_for:
            _record_if_uncharged(client, parent, ledgers, study, uploaded)


def _record_if_uncharged(
    client: Client, parent: Store, ledgers: _LedgerSummary, study: str, uploaded: tuple[int, ...]
) -> None:
    """Record a study that no ledger covers, unless it cannot have cost any budget."""
    if not uploaded:
        decision = _read_own_decision(client, parent, study)
        if decision is not None and decision.answer != "ready":
            # A declined study cost nothing, and its settings may be too new to be read.
            client.entries.free_studies[study] = uploaded
            return

    settings_key = str(keys.Settings(study))
    has_copy = exists(client.state, settings_key)
    settings = read_settings(client.state if has_copy else parent, study)
    names_this_study = settings.name == study  # the parent wrote the settings, and could have put any name in them
    if not settings.uses_dp and names_this_study and (uploaded or _was_in_deleted_study(client, parent, study)):
        # The study has no DP, so it has a `WithoutDp` record instead of charges. A restored backup may lack that too.
        record_without_dp(client.state, _find_ledger(client, settings), settings)

    uncharged = _make_uncharged_record(client, parent, settings, study, uploaded)
    if uncharged is None:
        if not settings.uses_dp:  # without DP, nothing is charged
            client.entries.free_studies[study] = uploaded
        return
    # The record leaves out uploads that never had a charge, so the ledgers may cover the study after all.
    if ledgers.covers(study, uncharged.uploaded_rounds):
        return

    if not has_copy:
        with suppress(AlreadyExists):
            client.state.create(settings_key, parent.read(settings_key))
    with suppress(AlreadyExists):
        client.state.create(str(keys.Uncharged(study)), uncharged.to_bytes())


def _was_in_deleted_study(client: Client, parent: Store, study: str) -> bool:
    """Return whether a study started with this client, and has since lost its updates to `prune --delete`."""
    return is_deleted(parent, study) and _is_in_opening(client, parent, study)


def _is_in_opening(client: Client, parent: Store, study: str) -> bool:
    """Return whether a study started with this client's id, under any signing key."""
    opening = find(parent, str(keys.Opening(study)), Opening)
    return opening is not None and client.settings.id in opening.ready


def list_uncharged(client: Client, approvals: Store | None = None) -> list[Uncharged]:
    """Return the `Uncharged` records whose charges are still missing. Reads no parent bucket.

    Args:
        approvals: the member's approval store. A study with an `OtherPersons` record there needs no charge.
    """
    records = list(_read_records(client))
    if approvals is not None:
        records = [record for record in records if not exists(approvals, str(keys.OtherPersons(record.federation)))]
    if not records:
        return []
    ledgers = _read_ledgers(client)
    return [record for record in records if not ledgers.covers(record.federation, record.uploaded_rounds)]


def list_exempt(client: Client, approvals: Store) -> list[str]:
    """Return the studies that are not charged, because a person has confirmed that they used other persons' data."""
    studies = [record.federation for record in _read_records(client)]
    return [study for study in studies if exists(approvals, str(keys.OtherPersons(study)))]


def describe_uncharged(studies: list[Uncharged]) -> str | None:
    """Return a message that names the studies with missing charges, and the remedy; None if `studies` is empty."""
    if not studies:
        return None
    names = ", ".join(study.federation for study in studies)
    return (
        f"the privacy ledger lacks the charges of {names}, although the "
        "shared bucket shows that this site took part: private state was probably restored from an older backup, "
        "or lost. Nothing is approved or released until `fedbucket privacy restore client.toml` has charged them. If "
        "the site has joined again with data of other persons only, add `--other-persons STUDY`"
    )


def _find_ledger(client: Client, settings: FederationSettings) -> str:
    """Return the ledger beside which a study without differential privacy is recorded.

    This is the ledger of the table in the study's first release or, if that record is lost, of the current table.
    """
    released = find(client.state, str(keys.ReleasedTable(settings.name)), BoundTable)
    if released is not None:
        return released.ledger
    table_name = find_table_name(client.settings, settings) or DEFAULT_TABLE
    return client.settings.with_table(table_name).dataset


def _list_uploads(parent: Store, consortium: str, client: str) -> dict[str, tuple[int, ...]]:
    """Return the rounds with an update, for each study in which the client has a decision or an update."""
    rounds: defaultdict[str, list[int]] = defaultdict(list)
    for info in parent.list(keys.member_uploads(consortium, client)):
        key = keys.parse(info.key)
        if isinstance(key, keys.Decision):
            rounds.setdefault(key.federation, [])
        elif isinstance(key, keys.Answer) and not key.withdrawn:
            rounds[key.federation].append(key.round)
    return {study: tuple(uploaded) for study, uploaded in rounds.items() if keys.consortium_of(study)}


def _drop_known_studies(client: Client, uploads: dict[str, tuple[int, ...]]) -> dict[str, tuple[int, ...]]:
    """Return the uploads without the studies that cost no budget, or that the cached ledgers already cover."""
    try:
        ledgers = _summarise_chains(list_chains(client.state, LedgerSnapshot(client.entries)))
    except LedgerError:  # the cached ledger is damaged, but the stored ledger may have been repaired since
        return uploads
    remaining = {}
    for study, uploaded in uploads.items():
        # A study stays known as free only while its uploads are the same as when it was examined.
        is_free = client.entries.free_studies.get(study) == uploaded
        if not is_free and not ledgers.covers(study, uploaded):
            remaining[study] = uploaded
    return remaining


def _read_ledgers(client: Client) -> _LedgerSummary:
    return _summarise_chains(read_chains(client.state, client.entries))


def _summarise_chains(chains: list[Chain]) -> _LedgerSummary:
    studies: set[str] = set()
    rounds = set()
    for chain in chains:
        studies |= chain.ever_reserved
        for charge in chain.charges.values():
            rounds.add((charge.federation, charge.round))
            if charge.round == 0:
                studies.add(charge.federation)
    return _LedgerSummary(studies, rounds)


def _read_records(client: Client) -> Iterator[Uncharged]:
    for membership in client.settings.consortium:
        for info in client.state.list(keys.kept_decisions(membership.name)):
            if isinstance(keys.parse(info.key), keys.Uncharged):
                yield Uncharged.from_bytes(client.state.read(info.key), info.key)


def _make_uncharged_record(
    client: Client, parent: Store, settings: FederationSettings, study: str, uploaded: tuple[int, ...]
) -> Uncharged | None:
    """Return the record of a study that no ledger covers; None if it cannot have cost anything."""
    decision = _read_own_decision(client, parent, study)
    digest = decision.settings_sha256 if decision else settings.sha256
    # A study without DP has no charges. But `settings` come from the parent, so they prove nothing if the client's own
    # signed decision names different settings.
    if not settings.uses_dp and digest == settings.sha256:
        return None

    # Keep the uploads that once had a charge: those that are for one of the study's rounds, and name a ledger entry.
    answers = (keys.Answer(study, client.settings.id, round_) for round_ in uploaded if round_ < settings.total_rounds)
    charged_uploads = tuple(answer.round for answer in answers if _refers_to_ledger_entry(parent, answer))
    # Without uploads, the study still counts if it started with this client, because its updates may have been pruned.
    if not charged_uploads:
        has_declined = decision is not None and decision.answer != "ready"  # a lost key's decision is None
        if has_declined or not _is_in_opening(client, parent, study):
            return None

    if decision and decision.rounds:
        approved_rounds = decision.rounds
    else:  # the client approved without a limit on the rounds, or its decision is unknown
        approved_rounds = settings.total_rounds
    last_uploaded = max(charged_uploads, default=0)
    # An uploaded round was released, whatever the decision says. Rounds are numbered from 0.
    approved_rounds = max(approved_rounds, last_uploaded + 1)
    return Uncharged(
        federation=study, settings_sha256=digest, approved_rounds=approved_rounds, uploaded_rounds=charged_uploads
    )


def _refers_to_ledger_entry(parent: Store, answer: keys.Answer) -> bool:
    """Return whether an upload's metadata names a ledger entry. An upload made by another tool names no entry."""
    try:
        return ENTRY in open_weights(parent, str(answer)).layout.metadata
    except InvalidTensorFile, NotFound:
        return False


def _read_own_decision(client: Client, parent: Store, study: str) -> Decision | None:
    """Return the client's decision in the parent bucket; None unless it has the client's own signature."""
    try:
        decision = find(parent, str(keys.Decision(study, client.settings.id)), Decision)
    except InvalidDocument:
        return None
    return decision if is_own_decision(client, study, decision) else None


def is_own_decision(client: Client, study: str, decision: Decision | None) -> bool:
    """Return whether the client has signed a decision on `study` with its current key."""
    # Imported here, because both modules need the extra "secure".
    from fedbucket.client.consortium.private_keys import read_signing_key
    from fedbucket.protocol.consortium.signatures import is_signed, verifying_key

    public_key = verifying_key(read_signing_key(client.state, keys.consortium_of(study) or ""))
    if decision is None or decision.federation != study:
        return False
    return is_signed(public_key, decision.signed_text, decision.signature)
