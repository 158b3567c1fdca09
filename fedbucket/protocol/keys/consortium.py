"""The object keys that only a consortium has: member lists, proposals, decisions, approvals and private keys.

An object is in the parent bucket, unless its class names one of a member's own stores. These are its private state, its
approval store, in which people record their decisions, and its key store, which holds the keys for secure aggregation.

A record of a *table* holds no rows. It identifies the data that an approval covers, by their source, ledger and query.

A study's `federation` name is CONSORTIUM.STUDY, and `BaseKey` moves the study into a subfolder. For "heart.pilot", the
pattern "{federation}/decisions/closed.json" gives the key "heart/decisions/pilot/closed.json".
"""

from dataclasses import dataclass

from fedbucket.protocol.keys.patterns import BaseKey, study_name


@dataclass(frozen=True, order=True)
class Members(BaseKey):
    """The `number`-th member list of a consortium, counted from 0. The newest one applies to new studies."""

    pattern = "{consortium}/public/members.{number:06d}.json"
    consortium: str
    number: int


@dataclass(frozen=True, order=True)
class Proposal(BaseKey):
    """The announcement of a published study. Listing these objects finds all studies."""

    pattern = "{consortium}/public/study.{study}.json"
    consortium: str
    study: str

    @property
    def federation(self) -> str:
        """The study's federation name."""
        return study_name(self.consortium, self.study)


@dataclass(frozen=True, order=True)
class RequiredVersion(BaseKey):
    """The oldest version of fedbucket with which a party can take part in a study."""

    pattern = "{federation}/public/version.json"
    federation: str


@dataclass(frozen=True, order=True)
class InitialModel(BaseKey):
    """The weights that become a study's global model 0 when its clients are ready."""

    pattern = "{federation}/public/initial.safetensors"
    federation: str


@dataclass(frozen=True, order=True)
class Origin(BaseKey):
    """The parent's statement of where a study's initial weights come from."""

    pattern = "{federation}/public/origin.json"
    federation: str


@dataclass(frozen=True, order=True)
class Opening(BaseKey):
    """Whether a study started, with the signed decisions of its clients."""

    pattern = "{federation}/public/opening.json"
    federation: str


@dataclass(frozen=True, order=True)
class Decision(BaseKey):
    """A client's signed answer to a proposal: "ready", or a code that gives its reason for declining."""

    pattern = "{federation}/updates/{client}/study.decision.json"
    federation: str
    client: str


@dataclass(frozen=True, order=True)
class Expiry(BaseKey):
    """When a client's approval ends. Like a `Dictionary`, it is named like a probe."""

    pattern = "{federation}/updates/{client}/probe-.expiry.unmask.json"
    federation: str
    client: str


@dataclass(frozen=True, order=True)
class Departure(BaseKey):
    """A client's notice that it leaves a study that it had approved."""

    pattern = "{federation}/updates/{client}/study.departure.json"
    federation: str
    client: str


@dataclass(frozen=True, order=True)
class Approval(BaseKey):
    """In a client's approval store: a person's decision on a study."""

    pattern = "{federation}/approvals/approval.json"
    federation: str


@dataclass(frozen=True, order=True)
class Revocation(BaseKey):
    """In a client's approval store: a person has withdrawn the approval."""

    pattern = "{federation}/approvals/revocation.json"
    federation: str


@dataclass(frozen=True, order=True)
class OtherPersons(BaseKey):
    """In a client's approval store: a person has confirmed that an uncharged study used other persons' data."""

    pattern = "{federation}/approvals/other-persons.json"
    federation: str


@dataclass(frozen=True, order=True)
class KeptDecision(BaseKey):
    """In private state: the bytes of a `Decision`, stored before they are uploaded."""

    pattern = "{federation}/decisions/decision.json"
    federation: str


@dataclass(frozen=True, order=True)
class Closed(BaseKey):
    """In private state: marks that the study has ended, its masking key is deleted and its reserved budget is freed."""

    pattern = "{federation}/decisions/closed.json"
    federation: str


@dataclass(frozen=True, order=True)
class Uncharged(BaseKey):
    """In private state: the parent bucket shows that the member took part in a study, but its ledger has no charges."""

    pattern = "{federation}/decisions/uncharged.json"
    federation: str


@dataclass(frozen=True, order=True)
class MaskingKey(BaseKey):
    """In a client's key store: its private key for the secure aggregation of one study."""

    pattern = "{federation}/keys/masking.key"
    federation: str


@dataclass(frozen=True, order=True)
class SigningKey(BaseKey):
    """In private state: the private key with which a member signs its decisions."""

    pattern = "{consortium}/signing.key"
    consortium: str


@dataclass(frozen=True, order=True)
class KeptCard(BaseKey):
    """In private state: the `number`-th card that a member has signed, which records the size that it declared."""

    pattern = "{consortium}/cards/{number:04d}.json"
    consortium: str
    number: int


@dataclass(frozen=True, order=True)
class Installed(BaseKey):
    """In private state: the `number`-th record of the tasks that a member's deployment can run."""

    pattern = "{consortium}/installed/{number:06d}.json"
    consortium: str
    number: int


@dataclass(frozen=True, order=True)
class Offer(BaseKey):
    """A member's `number`-th offer of a table, counted from 0.

    The key ends in ".unmask.json" only because the IAM conditions of existing deployments allow that suffix.
    """

    pattern = "{consortium}/updates/{client}/_offers/{table}.{number:04d}.unmask.json"
    consortium: str
    client: str
    table: str
    number: int


@dataclass(frozen=True, order=True)
class KeptOffer(BaseKey):
    """In a client's approval store: the bytes of an `Offer`, which the client then uploads to the parent bucket."""

    pattern = "{consortium}/offers/{table}.{number:04d}.json"
    consortium: str
    table: str
    number: int


@dataclass(frozen=True, order=True)
class Dictionary(BaseKey):
    """A member's `number`-th data dictionary, counted from 0.

    The file is named like a probe, because older parties report any other new name as a misnamed upload, and because
    the IAM conditions of existing deployments allow that suffix.
    """

    pattern = "{consortium}/updates/{client}/_dictionaries/probe-.{number:04d}.unmask.json"
    consortium: str
    client: str
    number: int


@dataclass(frozen=True, order=True)
class KeptDictionary(BaseKey):
    """In a client's approval store: the bytes of a `Dictionary`, which the client then uploads to the parent bucket."""

    pattern = "{consortium}/dictionaries/{number:04d}.json"
    consortium: str
    number: int


@dataclass(frozen=True, order=True)
class Codes(BaseKey):
    """The labels and missing codes of the `Dictionary` whose `published_at` is `number`, also named like a probe."""

    pattern = "{consortium}/updates/{client}/_codes/probe-.{number:010d}.unmask.json"
    consortium: str
    client: str
    number: int


@dataclass(frozen=True, order=True)
class KeptCodes(BaseKey):
    """In a client's approval store: the bytes of `Codes`, which the client then uploads to the parent bucket."""

    pattern = "{consortium}/codes/{number:010d}.json"
    consortium: str
    number: int


@dataclass(frozen=True, order=True)
class ApprovedCodes(BaseKey):
    """In a client's approval store: its own missing codes for a study. `number` counts from 1."""

    pattern = "{federation}/approvals/codes.{number:04d}.json"
    federation: str
    number: int


@dataclass(frozen=True, order=True)
class ApprovedLabels(BaseKey):
    """In a client's approval store: an empty mark of a table study, which functions of release 0.12.0 expect."""

    pattern = "{federation}/approvals/labels.json"
    federation: str


@dataclass(frozen=True, order=True)
class ApprovedReading(BaseKey):
    """In a client's approval store: the `reading_version` with which the approver reviewed a study."""

    pattern = "{federation}/approvals/reading.json"
    federation: str


@dataclass(frozen=True, order=True)
class TableApproval(BaseKey):
    """In a client's approval store: a table that a person has reviewed for a study. `number` counts from 1."""

    pattern = "{federation}/approvals/table.{number:04d}.json"
    federation: str
    number: int


@dataclass(frozen=True, order=True)
class SeenTable(BaseKey):
    """In private state: a record of the table as the client first read it.

    It stands in for the `TableApproval` with the same `number`, and is stored only if that record is missing or does
    not identify the query. Earlier versions wrote no `TableApproval`, and one lacks the query if its approver could not
    read the table.
    """

    pattern = "{federation}/decisions/table.{number:04d}.json"
    federation: str
    number: int


@dataclass(frozen=True, order=True)
class ReleasedTable(BaseKey):
    """In private state: the table from which a study's first release was computed."""

    pattern = "{federation}/decisions/table.json"
    federation: str


@dataclass(frozen=True, order=True)
class ApprovedDeclarations(BaseKey):
    """Beside a `TableApproval`: the approved `[file]` settings, which determine how the table's values are read."""

    pattern = "{federation}/approvals/table.{number:04d}.file.json"
    federation: str
    number: int


@dataclass(frozen=True, order=True)
class ReleasedDeclarations(BaseKey):
    """Beside a `ReleasedTable`: the `[file]` settings with which the table was read for a study's first release."""

    pattern = "{federation}/decisions/table.file.json"
    federation: str


@dataclass(frozen=True, order=True)
class ExpiryReading(BaseKey):
    """In private state: the `number`-th note of whether the member's clock is past the end of an approval."""

    pattern = "{federation}/decisions/clock.{number:06d}.json"
    federation: str
    number: int


ConsortiumKey = (
    Members
    | Proposal
    | RequiredVersion
    | InitialModel
    | Origin
    | Opening
    | Decision
    | Expiry
    | Departure
    | Approval
    | Revocation
    | OtherPersons
    | KeptDecision
    | Closed
    | Uncharged
    | MaskingKey
    | SigningKey
    | Installed
    | Offer
    | KeptCard
    | KeptOffer
    | Dictionary
    | KeptDictionary
    | Codes
    | KeptCodes
    | ApprovedCodes
    | ApprovedLabels
    | ApprovedReading
    | TableApproval
    | ApprovedDeclarations
    | ReleasedDeclarations
    | SeenTable
    | ReleasedTable
    | ExpiryReading
)


def member_uploads(consortium: str, client: str) -> str:
    """The prefix of everything that a member has uploaded, to any study of a consortium."""
    return f"{consortium}/updates/{client}/"


def kept_decisions(consortium: str) -> str:
    """In private state: the prefix of every study's `KeptDecision`, `Closed`, `Uncharged` and table records."""
    return f"{consortium}/decisions/"
