"""The records that a consortium's members and its parent publish: member lists, proposals, decisions and openings."""

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document, Message, sha256
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.settings.fields import (
    ConsortiumName,
    Count,
    FederationName,
    Identifier,
    PublicKey,
    Sha256,
    VerifyingKey,
    WatchedUrl,
    absent_unless_used,
)
from fedbucket.protocol.settings.study import Organisation
from fedbucket.protocol.stores import Store

DeclineCode = Literal["declined", "data", "budget", "task", "privacy", "members"]
"""Why a client does not take part. A person chooses the code; it is never computed from the client's data."""
DepartureCode = Literal["withdrawn", "expired"]
Signature = Annotated[str, Field(pattern="^[0-9a-f]{128}$")]

DECISION_LIMIT = 4096  # the largest decision or departure that is read, in bytes; a decision has about 500
_FINGERPRINT_DIGITS = 32  # 128 bits: a parent who forges two lists needs 2^64 attempts for a collision
_DIGITS_PER_GROUP = 4


class MemberEntry(Document):
    """One member of a consortium.

    Attributes:
        examples: the number of examples that the member declared when it joined. It is the default for new studies.
        inbox: the member's bucket for tickets; None if it polls.
    """

    id: Identifier
    signing_key: VerifyingKey
    examples: Count | None = None
    inbox: WatchedUrl | None = None


class Members(Message):
    """`CONSORTIUM/public/members.N.json`: who belongs to a consortium. List 0 is empty and reserves the name.

    Attributes:
        id: a random value that is chosen with the invitation, and distinguishes consortiums with the same name.
        coordinator: the parent's organisation, which each new study names.
    """

    consortium: ConsortiumName
    id: Sha256
    members: tuple[MemberEntry, ...]
    coordinator: Organisation | None = Field(None, exclude_if=absent_unless_used)

    @model_validator(mode="after")
    def _check_unique(self) -> Self:
        ids = {member.id for member in self.members}
        signing_keys = {member.signing_key for member in self.members}
        repeats_id = len(ids) < len(self.members)
        repeats_key = len(signing_keys) < len(self.members)
        if repeats_id or repeats_key:
            raise ValueError("members: expected every id and every signing key once")
        return self

    @property
    def signing_keys(self) -> dict[str, str]:
        """The public signing key of each member, sorted by id."""
        return dict(sorted((member.id, member.signing_key) for member in self.members))

    @property
    def sha256(self) -> str:
        """The digest of the consortium's identity and of every member's id and signing key."""
        lines = [f"{client} {key}" for client, key in self.signing_keys.items()]
        text = "\n".join(["fedbucket/1 members", self.consortium, self.id, *lines])
        return sha256(text.encode())

    @property
    def fingerprint(self) -> str:
        """The start of `sha256` in groups of four digits, which members compare among themselves."""
        starts = range(0, _FINGERPRINT_DIGITS, _DIGITS_PER_GROUP)
        groups = [self.sha256[start : start + _DIGITS_PER_GROUP] for start in starts]
        return "-".join(groups)


class Proposal(Message):
    """`CONSORTIUM/public/study.STUDY.json`: announces a study, after its settings and initial model are published."""

    federation: FederationName
    settings_sha256: Sha256


class Decision(Message):
    """`updates/C/study.decision.json`: a client's signed answer to a proposal.

    Attributes:
        answer: "ready" if the client has approved the study, and otherwise its reason for declining.
        masking_key: the client's public key for this study, if it is ready and the study uses secure aggregation.
        rounds: the client has approved only the first `rounds` rounds; omitted if it has approved all rounds.
    """

    federation: FederationName
    client: Identifier
    settings_sha256: Sha256
    answer: Literal["ready"] | DeclineCode
    masking_key: PublicKey | None
    rounds: Count | None = Field(None, exclude_if=absent_unless_used)
    signature: Signature

    @property
    def signed_text(self) -> bytes:
        """The bytes that `signature` covers, which hold every other field."""
        fields = [self.federation, self.client, self.settings_sha256, self.answer, self.masking_key or ""]
        if self.rounds is not None:
            fields.append(str(self.rounds))
        return "\n".join(["fedbucket/1 decision", *fields]).encode()


class Expiry(Message):
    """`updates/C/probe-.expiry.unmask.json`: when a client's approval ends, in seconds since 1970."""

    expires_at: int


class Departure(Message):
    """`updates/C/study.departure.json`: a client's notice that it leaves a study that it had approved."""

    federation: FederationName
    client: Identifier
    reason: DepartureCode


class Opening(Message):
    """`public/opening.json`: the parent's decision to start a study, or to end it before its first round.

    Attributes:
        outcome: "declined" if the clients' answers rule out a start, and "unapproved" if too few approved in time.
        ready: the decisions of the clients that take part; empty unless the study started.
        declined: the code of each client that refused. "invalid" stands for a damaged or wrongly signed decision.
            Before 0.14.0, "budget" also stood for an approval of too few rounds.
        silent: the clients that had not answered.
    """

    federation: FederationName
    outcome: Literal["started", "declined", "unapproved", "stopped"]
    ready: dict[Identifier, Decision]
    declined: dict[Identifier, DeclineCode | DepartureCode | Literal["invalid"]]
    silent: tuple[Identifier, ...]

    @property
    def masking_keys(self) -> dict[str, str]:
        """The public masking key of each client that has one, sorted by id."""
        return {client: decision.masking_key for client, decision in sorted(self.ready.items()) if decision.masking_key}

    @property
    def masking_context(self) -> str:
        """The digest of all signed decisions, which hold the masking keys.

        The masks depend on this digest, so they do not cancel if the parent shows different keys to different clients.
        """
        signed_texts = [self.ready[client].signed_text for client in sorted(self.ready)]
        return sha256(b"\n\n".join(signed_texts))


def list_studies(store: Store, consortium: str) -> list[str]:
    """Return the federation names of a consortium's studies, sorted; empty if there is no such consortium."""
    proposals = list_keys(store, keys.Proposal.prefix(consortium=consortium), keys.Proposal)
    return sorted(key.federation for key in proposals)


def proposal_key(federation: str) -> str:
    """Return the key of a study's proposal. A study's federation name is CONSORTIUM.STUDY."""
    consortium, study = federation.split(".")
    return str(keys.Proposal(consortium, study))


def list_member_lists(store: Store, consortium: str) -> list[keys.Members]:
    """Return the keys of a consortium's member lists, oldest first; empty if there is no such consortium."""
    return list(list_keys(store, keys.Members.prefix(consortium=consortium), keys.Members))


def read_members(store: Store, consortium: str, digest: str | None = None) -> Members | None:
    """Return the newest member list, or the newest one with this digest; None if there is none."""
    for key in reversed(list_member_lists(store, consortium)):
        members = Members.from_bytes(store.read(str(key)), f"{key} in {store.url}")
        if digest is None or members.sha256 == digest:
            return members
    return None


def read_opening(store: Store, federation: str) -> Opening:
    """Return how a study was opened; raises NotFound while it waits for approvals."""
    key = str(keys.Opening(federation))
    return Opening.from_bytes(store.read(key), f"{key} in {store.url}")
