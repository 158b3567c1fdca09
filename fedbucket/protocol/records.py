"""The JSON records that the parties exchange: tickets, receipts, cohorts, summaries, prunings and the end of a run.

If a record is stored as its own object, its docstring starts with its key, where R is the round and C the client. A
*cohort* is the set of updates that a round averages, and its *members* are their senders. It is *frozen* once its
record is written.

In secure aggregation, each client (the *dealer*) splits the secret seeds of its masks into Shamir shares, and encrypts
one *row* of shares for each client. A *dispute* arises if the recipient (the *complainant*) reports that its row is
invalid. The two are then each other's *opponent*, and later rounds exclude at least one of them. A round is *void* if
it closes without an average.
"""

from enum import StrEnum
from typing import Annotated, Literal

from pydantic import Base64Bytes, Field

from fedbucket.protocol.documents import Document, Message
from fedbucket.protocol.endings import Ending
from fedbucket.protocol.keys import MAX_ROUND
from fedbucket.protocol.settings import Count, FederationName, Identifier, Sha256
from fedbucket.protocol.settings.fields import MetricName, absent_unless_used

RoundNumber = Annotated[int, Field(ge=0, le=MAX_ROUND)]
# Only fixed phrases are allowed, because a client logs this value, and free text could forge log lines.
LastOutcome = Annotated[str, Field(pattern=r"^(averaged|left out|absent|withdrawn|void|rejected: [a-z-]{1,40})$")]
Metrics = dict[str, float]
NoSum = Literal["quorum", "answers", "shares", "stopped"]  # why a round with secure aggregation has no sum
VoidBecause = Literal[NoSum, "norm"]  # "norm": the sum is larger than honest clients can produce
LARGEST_METRIC = 1e100  # in magnitude, so that weighted sums of metrics stay finite for any numbers of examples
MAX_METRICS = 32  # per update; with the name length, this bounds the size of receipts and cohorts
MAX_METRIC_NAME = 100  # characters


class RejectionCode(StrEnum):
    """The closed list of reasons for rejecting an update."""

    TOO_LARGE = "too-large"
    NOT_SAFETENSORS = "not-safetensors"
    METADATA = "metadata"
    WRONG_FEDERATION = "wrong-federation"
    WRONG_ROUND = "wrong-round"
    WRONG_CLIENT = "wrong-client"
    MISSING_TENSOR = "missing-tensor"
    UNEXPECTED_TENSOR = "unexpected-tensor"
    WRONG_SHAPE = "wrong-shape"
    WRONG_DTYPE = "wrong-dtype"
    ORDER = "order"
    NON_FINITE = "non-finite"
    NORM = "norm"
    PRIVACY = "privacy"
    DISPUTED = "disputed"


class Ticket(Message):
    """`inbox/R.json`: a round has opened.

    Attributes:
        model, sha256: the key of global model `round` in the parent bucket, and its digest.
        last: how the previous round ended for this client (averaged, left out, absent, withdrawn, void, rejected:
            CODE); None in the first round, and if the previous round did not ask the client.
    """

    federation: FederationName
    round: RoundNumber
    model: str
    sha256: Sha256
    settings_sha256: Sha256
    last: LastOutcome | None


class Withdrawal(Document):
    """`updates/C/R.withdrawn.json`: the client takes no part in this round."""

    federation: FederationName
    round: RoundNumber
    client: Identifier


class StoredUpdate(Document):
    """An accepted update, with everything that is needed to read the same bytes again.

    Attributes:
        norm: L2 norm of (update − global model) over all tensors; None for a masked update.
        metrics: the client's shared metrics of the global model.
    """

    client: Identifier
    key: str
    version: str
    size: Annotated[int, Field(ge=0)]
    sha256: Sha256
    num_examples: Count
    norm: Annotated[float, Field(ge=0)] | None
    metrics: Metrics = Field(default_factory=dict)

    @property
    def unmasked_norm(self) -> float:
        """The norm of an update that is not masked."""
        assert self.norm is not None, "the settings allow no strategy that needs the norm of a masked update"
        return self.norm


class Receipt(Document):
    """`rounds/R/receipts/C.json`: the parent's decision on one client's answer. The first one written is final.

    Example:
        for receipt in fedbucket.open("runs/demo").receipts:
            print(receipt.round, receipt.client, receipt.outcome)
    """

    federation: FederationName
    round: RoundNumber
    client: Identifier
    outcome: Literal["accepted", "rejected", "withdrawn"]
    update: StoredUpdate | None = None  # if accepted
    code: RejectionCode | None = None  # if rejected
    detail: str | None = None


class Cohort(Document):
    """`rounds/R/cohort.json`: the frozen set of updates. Every call that aggregates the round uses exactly these.

    Attributes:
        members: the accepted updates, sorted by client; empty if the round is void.
        void: whether the round ended without a quorum.
        rejected: the rejection code by client. With `withdrawn` and `absent`, it covers all other asked clients.
        frozen_by: the id of the event that froze it.
        stopped: True if a stop request discarded the round, which is then void and the last.
        abandoned: True if the aggregator made that request, since too few clients of a study remained.
    """

    federation: FederationName
    round: RoundNumber
    members: tuple[StoredUpdate, ...]
    void: bool
    rejected: dict[Identifier, RejectionCode]
    withdrawn: tuple[Identifier, ...]
    absent: tuple[Identifier, ...]
    frozen_by: str
    stopped: bool | None = Field(None, exclude_if=absent_unless_used)
    abandoned: bool | None = Field(None, exclude_if=absent_unless_used)


class Stop(Message):
    """`public/stop.json`: the parent ends the run early.

    Attributes:
        missing: the clients that withdrew or stayed away, if the aggregator ends a study that cannot continue.
    """

    federation: FederationName
    settings_sha256: Sha256
    missing: tuple[Identifier, ...] | None = Field(None, exclude_if=absent_unless_used)


class Discarded(Document):
    """`rounds/R/discarded.json`: a stop discards the closed round. The updates at `replaced` cannot be read."""

    federation: FederationName
    round: RoundNumber
    replaced: tuple[str, ...]


class Best(Message):
    """`public/best.json`: global model `round`, at the key `model`, had the best `value` of the shared `metric`."""

    federation: FederationName
    round: RoundNumber
    model: str
    metric: MetricName
    value: float


class Rejection(Message):
    """`public/rejections/C/R.json`: why an update was rejected. All clients can read it, so it holds no detail."""

    federation: FederationName
    round: RoundNumber
    client: Identifier
    code: RejectionCode


class UnmaskTicket(Message):
    """`inbox/R.unmask.json`: a cohort is frozen, and its masks are to be removed."""

    federation: FederationName
    round: RoundNumber
    request: str  # the key of this client's `UnmaskRequest` in the parent bucket


class Dealt(Document):
    """The secret shares that one member of a cohort has sent to one client.

    Attributes:
        body_sha256: the digest of the member's masked update and commitments.
        row: the client's shares of the member's secrets, sealed for the client.
        commitments: the commitments to these shares, 32 bytes each.
    """

    client: Identifier
    body_sha256: Sha256
    row: Base64Bytes
    commitments: Base64Bytes


class UnmaskRequest(Message):
    """`public/requests/C/R.json`: the cohort of a round, and what its members dealt to client C.

    Attributes:
        members: the shares from each member of the cohort, sorted by the member's id.
    """

    federation: FederationName
    round: RoundNumber
    client: Identifier
    model_sha256: Sha256
    members: tuple[Dealt, ...]


class Shares(Document):
    """One client's shares of the masks that one member left in the sum; in an `Outcome`, the secrets themselves.

    The masks between two members cancel in the sum. A member's own mask remains, as do its masks with absent clients.

    Attributes:
        own: the share of the secret of the member's own mask (b in the specification).
        pairs: for each absent client, the share of the secret that the member has in common with that client.
    """

    # These are not digests. A share only has the format of one: 32 bytes, as 64 hexadecimal digits.
    own: Sha256
    pairs: dict[Identifier, Sha256]


class UnmaskAnswer(Message):
    """`updates/C/R.unmask.json`: the shares that client C reveals, once per round.

    Attributes:
        cohort_sha256: which cohort it answers for.
        shares: by member; None if the member's row cannot be decrypted, or does not match its commitments.
    """

    federation: FederationName
    round: RoundNumber
    client: Identifier
    cohort_sha256: Sha256
    shares: dict[Identifier, Shares | None]


class Outcome(Document):
    """`rounds/R/outcome.json`: the masks that are left in a cohort's sum, or why they cannot be removed.

    Attributes:
        answers: by client, the SHA-256 of each answer that the decision used.
        secrets: the secrets of the remaining masks, by member; empty for a void round.
        void_because: why there is no sum: no quorum, too few answers, invalid shares or a stop; None if there is a sum.
        disputes: the disputes of all void rounds so far, each as (dealer, complainant). One of the two is at fault, but
            nobody can tell which.
        suspects: the clients to exclude first in a dispute. A client becomes a suspect if its opponent was excluded
            from a round, and that round was still void, with no answer from the client.
        faulty: all clients so far whose shares did not reconstruct their committed secret, which anyone can verify.
        forgiven: whether the void round revealed a new fault, so that it does not count towards ending the run.
        frozen_by: the id of the event that decided it.
    """

    federation: FederationName
    round: RoundNumber
    answers: dict[Identifier, Sha256]
    secrets: dict[Identifier, Shares]
    void_because: NoSum | None
    disputes: tuple[tuple[Identifier, Identifier], ...]
    suspects: tuple[Identifier, ...]
    faulty: tuple[Identifier, ...]
    forgiven: bool
    frozen_by: str

    @property
    def void(self) -> bool:
        """Whether the round ended without its sum."""
        return self.void_because is not None


class Summary(Document):
    """`rounds/R/summary.json`: a round's result; a pure function of the cohort, the model and the previous summary.

    Attributes:
        averaged, left_out: the cohort's members that the strategy averaged, and those that it left out.
        relative_change: ‖new − old‖₂ / ‖old‖₂ over all floating-point tensors, to six digits. It is None for a void
            round, for a model that is fitted from sums, and if an all-zero model has changed.
        norms: the L2 norm of each client's update.
        metrics: the shared metrics of model `round`, averaged over the sharing clients and weighted by num_examples.
        best, stale_rounds: the best value so far of the metric that the stopping rule watches, and how many rounds ago
            it was reached.
        void_rounds: how many rounds in a row, up to this one, were void.
        forgiven: with secure aggregation, how many of these void rounds do not count towards ending the run.
        void_because: with secure aggregation, as in `Outcome`, or "norm" if the norm of the sum exceeded what honest
            clients can produce.
        finished: why the run ends with this round's new model; None if it continues.
    """

    federation: FederationName
    round: RoundNumber
    averaged: tuple[Identifier, ...]
    left_out: tuple[Identifier, ...] = ()
    rejected: dict[Identifier, RejectionCode]
    withdrawn: tuple[Identifier, ...]
    absent: tuple[Identifier, ...]
    num_examples: int
    norms: dict[Identifier, float]
    relative_change: float | None
    metrics: Metrics
    client_metrics: dict[Identifier, Metrics]
    best: float | None
    stale_rounds: int
    void_rounds: int
    forgiven: int | None = Field(None, exclude_if=absent_unless_used)
    void_because: VoidBecause | None = Field(None, exclude_if=absent_unless_used)
    finished: Ending | None

    def ended_for(self, client: str) -> str:
        """Return how the round ended for a client on the roster, as a `LastOutcome`."""
        if client in self.rejected:
            return f"rejected: {self.rejected[client]}"
        if client in self.withdrawn:
            return "withdrawn"
        if client in self.absent:
            return "absent"
        if client in self.left_out:
            return "left out"
        if client in self.averaged:
            return "averaged"
        return "void"  # a void round lists no accepted update


class RemovedUpdate(Document):
    """The record of a deleted update."""

    key: str
    size: Annotated[int, Field(ge=0)]
    sha256: Sha256


class Pruned(Document):
    """`rounds/R/pruned.json`: the updates that pruning deletes from a closed round. Written before the deletion.

    Attributes:
        removed: sorted by key.
    """

    federation: FederationName
    round: RoundNumber
    removed: tuple[RemovedUpdate, ...]


class Finished(Message):
    """`public/finished.json`: the run is over."""

    federation: FederationName
    round: RoundNumber
    """The number of the final model."""
    model: str
    sha256: Sha256
    settings_sha256: Sha256
    reason: Ending
