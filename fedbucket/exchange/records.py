"""What the parties tell each other in JSON: tickets, receipts, cohorts, summaries, removals, the end of a run."""

from enum import StrEnum
from typing import Annotated, Literal

from pydantic import Base64Bytes, Field

from fedbucket.exchange.documents import Document, Message
from fedbucket.exchange.endings import Ending
from fedbucket.exchange.keys import MAX_ROUND
from fedbucket.exchange.settings import Count, FederationName, Identifier, Sha256
from fedbucket.exchange.settings.fields import MetricName, absent_unless_used

RoundNumber = Annotated[int, Field(ge=0, le=MAX_ROUND)]
# In so many words: a client writes it into its log, where free text could pass for lines of its own.
LastOutcome = Annotated[str, Field(pattern=r"^(averaged|left out|absent|withdrawn|void|rejected: [a-z-]{1,40})$")]
Metrics = dict[str, float]
NoSum = Literal["quorum", "answers", "shares", "stopped"]  # why a round with secure aggregation has no sum
VoidBecause = Literal[NoSum, "norm"]
LARGEST_METRIC = 1e100  # in magnitude, so that weighted sums of metrics are finite whatever the numbers of examples
MAX_METRICS = 32  # of one update. With the length of names it bounds receipts, and the cohort that holds all of them
MAX_METRIC_NAME = 100  # characters


class RejectionCode(StrEnum):
    """Why an update cannot be averaged; the closed list."""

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
            CODE); None in the first round.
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
    """An update as the parent found it: everything that reading it again needs.

    Attributes:
        norm: L2 norm of (update − global model) over all tensors; None for a masked update, which shows none.
        metrics: what the client shared of its evaluation of the global model.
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
    def seen_norm(self) -> float:
        """The norm of an update that is not masked."""
        assert self.norm is not None, "the settings allow no strategy that needs the norm of a masked update"
        return self.norm


class Receipt(Document):
    """`rounds/R/receipts/C.json`: the parent's decision on one client's answer. The first stands."""

    federation: FederationName
    round: RoundNumber
    client: Identifier
    outcome: Literal["accepted", "rejected", "withdrawn"]
    update: StoredUpdate | None = None
    code: RejectionCode | None = None
    detail: str | None = None


class Cohort(Document):
    """`rounds/R/cohort.json`: what a round averages, frozen; whoever aggregates, aggregates exactly this.

    Attributes:
        members: the accepted updates, sorted by client; empty where the round is void.
        void: whether the round ended without a quorum.
        rejected: client → code. With `withdrawn` and `absent`, how the round ended for everybody else.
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
    request: str


class Dealt(Document):
    """What one member of a cohort dealt to one client.

    Attributes:
        body_sha256: of the member's masked words and commitments.
        row: the client's shares of the member's secrets, sealed for the client.
        commitments: to these shares, 32 bytes each.
    """

    client: Identifier
    body_sha256: Sha256
    row: Base64Bytes
    commitments: Base64Bytes


class UnmaskRequest(Message):
    """`public/requests/C/R.json`: the cohort of a round, and what its members dealt to client C.

    Attributes:
        members: sorted by client.
    """

    federation: FederationName
    round: RoundNumber
    client: Identifier
    model_sha256: Sha256
    members: tuple[Dealt, ...]


class Shares(Document):
    """One client's shares of the masks that one member left in the sum; in an `Outcome`, their secrets themselves.

    Attributes:
        own: of b, the secret of the member's own mask.
        pairs: of the secret of its pair with each absent client.
    """

    own: Sha256
    pairs: dict[Identifier, Sha256]


class UnmaskAnswer(Message):
    """`updates/C/R.unmask.json`: what client C gives away, once a round.

    Attributes:
        cohort_sha256: which cohort it answers for.
        shares: by member; None where what the member dealt does not open, or is not what it committed itself to.
    """

    federation: FederationName
    round: RoundNumber
    client: Identifier
    cohort_sha256: Sha256
    shares: dict[Identifier, Shares | None]


class Outcome(Document):
    """`rounds/R/outcome.json`: the masks that are left in a cohort's sum, or why they cannot be removed.

    Attributes:
        answers: client → SHA-256 of each answer by which it was decided.
        secrets: of the masks that are left, by member; empty for a void round.
        void_because: there was no quorum, too few clients answered, or a client dealt shares that give no secret; None
            where there is a sum.
        disputes: in void rounds so far, each as (dealer, complainant): one of the two is at fault, and nobody can tell
            which.
        suspects: the clients whose silence cost a round in which an opponent of theirs was left out.
        faulty: so far, the clients that dealt shares of no secret; everybody can see it.
        forgiven: whether the round was void for a new fault; then it does not count towards the end of the run.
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
    """`rounds/R/summary.json`: what came of a round; a pure function of the cohort, the model and the summary before.

    Attributes:
        averaged, left_out: the cohort's members, and those of them that the strategy left out.
        relative_change: ‖new − old‖₂ / ‖old‖₂ over all floating tensors, six digits; None where only the old one is
            all 0.
        norms: client → L2 norm of its update.
        metrics: shared metrics of model `round`, averaged by num_examples over those who shared them.
        best, stale_rounds: the best value so far of the metric that the stopping rule watches, and how many rounds ago
            it was reached.
        void_rounds: how many rounds in a row, up to this one, were void.
        forgiven: with secure aggregation, how many of these do not count towards the end of the run.
        void_because: with secure aggregation, as an `Outcome` has it, or norm: the sum was longer than honest clients
            can make it.
        finished: why the run ends with the model that this round made; None while it goes on.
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
        """Return how the round ended for a client of the roster, in the words of `LastOutcome`."""
        if client in self.rejected:
            return f"rejected: {self.rejected[client]}"
        for outcome in ("withdrawn", "absent", "left_out", "averaged"):
            if client in getattr(self, outcome):
                return outcome.replace("_", " ")
        return "void"


class RemovedUpdate(Document):
    """An update that was removed, as it was."""

    key: str
    size: Annotated[int, Field(ge=0)]
    sha256: Sha256


class Pruned(Document):
    """`rounds/R/pruned.json`: what the retention command removes of a closed round, written before it does.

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
