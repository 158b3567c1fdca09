"""The fields of `federation.toml`, which the rules between settings read. `federation` applies these rules."""

from functools import cached_property
from typing import Annotated, Literal

from pydantic import Field

from fedbucket.protocol.documents import Document, Message
from fedbucket.protocol.settings.fields import (
    Count,
    FederationName,
    Identifier,
    MetricName,
    Positive,
    PublicKey,
    Seconds,
    WatchedUrl,
    absent_unless_used,
)
from fedbucket.protocol.settings.privacy import Guarantee, Privacy
from fedbucket.protocol.settings.secure_aggregation import SecureAggregation
from fedbucket.protocol.settings.strategy import FedAdaptive, FedAvg, Strategy
from fedbucket.protocol.settings.study import StudySettings
from fedbucket.protocol.settings.tables.table import Table
from fedbucket.protocol.settings.train import TrainSettings

EXTERNAL = "external"
"""The value of `trainer` in federation.toml, and of `task` in a client's agreement to such a federation."""
MAX_ROUNDS = 10_000  # far more than any real run; keeps round numbers within the six digits of an object key
# The share of the declared examples by which a table may grow or shrink before the first round.
_TOLERATED_SIZE_CHANGE = 0.1


class RoundSettings(Document):
    """When a round closes, and which updates it accepts."""

    quorum: Count
    """How many accepted updates a round needs once its deadline has passed."""
    deadline: Seconds
    """Seconds from the creation of the round's model, by the store's clock."""
    max_update_norm: Positive | None = None
    """The largest accepted L2 norm of (update − global model); None accepts any finite norm."""
    sample: Count | None = Field(None, exclude_if=absent_unless_used)
    """How many clients a round asks, drawn by a public hash; None asks all."""


class StopSettings(Document):
    """When to stop before the last round."""

    tolerance: Positive | None = None
    """The run stops when ‖new model − old model‖ / ‖old model‖ falls below this number."""
    patience: Count | None = None
    """The run stops when the shared `metric` has not improved for this number of rounds."""
    metric: MetricName = "accuracy"
    """A metric that clients share; greater is better."""


class MetricsSettings(Document):
    """Which of their metrics of each global model the clients share."""

    share: Literal["none", "noised", "open"] = "none"
    """With "noised", the accuracy is noised and charged to the ledger. With "open", all metrics are sent without DP."""
    noise_multiplier: Positive | None = None
    """With "noised": the sd of the noise on the number of correct answers in each round."""
    private_score: bool = Field(default=False, exclude_if=lambda is_on: not is_on)
    """Whether the last rounds score the final model on held-out examples, covered by ε (`protocol.scoring`)."""
    scores: tuple[MetricName, ...] = Field(default=(), exclude_if=lambda names: not names)
    """The names of the study's own scores, which replace accuracy and AUC in those rounds."""


class ClientEntry(Document):
    """One organisation on the roster."""

    id: Identifier
    examples: Count
    """The declared number of examples. It sets the client's weight, its sensitivity and the divisor of its gradient.

    For a table with more examples, see `FederationFields.may_train_on`.
    """
    validation_examples: Count | None = None
    """Declared number of validation examples, by which a noised accuracy is divided."""
    inbox: WatchedUrl | None = None
    """The client's bucket for tickets; None for a client whose own timer finds new models."""
    key: PublicKey | None = Field(None, exclude_if=absent_unless_used)
    """The public half of the client's key for secure aggregation, as `fedbucket keygen` prints it."""

    def fits(self, trained: int, held_back: int = 0) -> bool:
        """Return whether the declared number of examples is close to the client's actual number.

        The declaration may count either the `trained` examples alone, or the held-out examples (`held_back`) as well.
        """
        tolerance = _TOLERATED_SIZE_CHANGE * self.examples
        fits_trained = abs(trained - self.examples) <= tolerance
        fits_total = abs(trained + held_back - self.examples) <= tolerance
        return fits_trained or fits_total


class FederationFields(Message):
    """Everything the parties agree on. Its fields may still contradict each other."""

    name: FederationName
    rounds: Annotated[int, Field(ge=1, le=MAX_ROUNDS)]
    trainer: Literal["external"] | None = Field(None, exclude_if=absent_unless_used)
    """With "external", each client's own code trains and submits weights. None trains a task or a table model."""
    round: RoundSettings
    train: TrainSettings
    privacy: Privacy
    strategy: Strategy = FedAvg(name="fedavg")
    stop: StopSettings = StopSettings()
    metrics: MetricsSettings = MetricsSettings()
    secure_aggregation: SecureAggregation | None = Field(None, exclude_if=absent_unless_used)
    table: Table | None = Field(None, exclude_if=absent_unless_used)
    study: StudySettings | None = Field(None, exclude_if=absent_unless_used)
    client: Annotated[tuple[ClientEntry, ...], Field(min_length=1)]

    @property
    def guarantee(self) -> Guarantee | None:
        """The federation's differential privacy guarantee; None without DP."""
        if isinstance(self.privacy, Guarantee):
            return self.privacy
        return None

    @property
    def uses_dp(self) -> bool:
        """Whether the federation has a differential privacy guarantee."""
        return self.guarantee is not None

    @property
    def in_consortium(self) -> bool:
        """Whether this is a consortium's study, rather than a stand-alone federation."""
        return self.study is not None

    @property
    def has_made_up_rows(self) -> bool:
        """Whether the study is a rehearsal on made-up rows."""
        return self.table is not None and self.table.made_up

    @property
    def is_external(self) -> bool:
        """Whether the clients' own code trains, through `fedbucket.connect` or `fedbucket client submit`."""
        return self.trainer == EXTERNAL

    @property
    def takes_finished_weights(self) -> bool:
        """Whether scripts train by their own loops, so that fedbucket takes no step and [train] does not apply."""
        return self.is_external and not self.protects_examples and self.train.exact_updates is None

    @property
    def protects_examples(self) -> bool:
        """Whether the unit of the guarantee is one example."""
        return self.guarantee is not None and self.guarantee.unit == "example"

    @property
    def is_self_tuning(self) -> bool:
        """Whether each round's clip norm comes with its global model (`protocol.clipping`)."""
        return self.has_growing_rates and self.uses_dp

    @property
    def has_growing_rates(self) -> bool:
        """Whether the learning rates tune themselves. Without differential privacy, there is nothing else to tune."""
        return isinstance(self.strategy, FedAdaptive) and self.strategy.self_tuning

    @property
    def shares_noise(self) -> bool:
        """Whether each client adds only a share of the noise, so that ε depends on secure aggregation."""
        return self.secure_aggregation is not None and self.guarantee is not None and self.guarantee.shares_noise

    @property
    def needed_to_start(self) -> int:
        """How many clients must approve a study: `study.approvals`, or else all under masks, or else a quorum."""
        approvals = self.study.approvals if self.study else None
        if isinstance(approvals, int):
            return approvals
        if approvals == "all" or self.secure_aggregation:
            return len(self.client)
        return self.round.quorum

    @property
    def is_count(self) -> bool:
        """Whether the study only counts rows. Its total needs every site."""
        return self.table is not None and self.table.model == "counts"

    @property
    def may_start_without_members(self) -> bool:
        """Whether `study.approvals` may be below the number of clients."""
        return self.secure_aggregation is not None and self.uses_dp and not self.is_count

    @property
    def sends_exact_sums(self) -> bool:
        """Whether clients upload sums over their rows without noise."""
        return self.uses_sums and self.guarantee is None

    @property
    def uses_sums(self) -> bool:
        """Whether clients upload bounded sums over their rows (`protocol.sums`) instead of trained weights."""
        return self.table is not None and self.table.uses_sums

    @property
    def protects_persons(self) -> bool:
        """Whether the unit of the guarantee is a person. Declared examples then count persons."""
        return self.guarantee is not None and self.guarantee.unit == "person"

    @property
    def longest_wait(self) -> int:
        """Seconds after which a round without a quorum is void."""
        study_wait = self.study.wait if self.study else 0
        return max(2 * self.round.deadline, study_wait)

    @cached_property
    def _entries(self) -> dict[str, ClientEntry]:
        """The clients by id, sorted. Cached, because each of a thousand clients looks itself up in every round."""
        return {entry.id: entry for entry in sorted(self.client, key=lambda entry: entry.id)}

    @property
    def roster(self) -> list[str]:
        """The ids of all clients, sorted."""
        return list(self._entries)

    @property
    def clients_per_round(self) -> int:
        """How many clients are asked for an update in each round."""
        return self.round.sample or len(self.client)

    def entry(self, client: str) -> ClientEntry | None:
        """Return the roster's entry for `client`; None if the client is not on the roster."""
        return self._entries.get(client)

    def declared(self, client: str) -> ClientEntry:
        """Return the roster's entry for `client`; raises KeyError if the client is not on the roster."""
        return self._entries[client]

    def is_within_offer(self, client: str, examples: int) -> bool:
        """Return whether the study uses a table from `fedbucket offer`, and `examples` is at most the offered size.

        Offered sizes are rounded up coarsely on purpose, so a much smaller table is not a mistake.
        """
        is_offered_table = self.study is not None and self.study.table is not None
        return is_offered_table and examples <= self.declared(client).examples

    def may_train_on(self, client: str, examples: int) -> bool:
        """Return whether a client may train on a table with this many examples.

        If a table has more examples than declared, only the first ones are used. Removing one of these would bring in
        the next example, so a removal would act as a replacement. Under add-or-remove adjacency with unit "example",
        that would double the agreed sensitivity, so such a table is refused. A model that is fitted from sums is not
        affected, because it always uses all rows.
        """
        if examples <= self.declared(client).examples:
            return True
        guarantee = self.guarantee
        if guarantee is None or self.uses_sums:
            return True
        would_double_sensitivity = guarantee.unit == "example" and guarantee.adjacency == "add-or-remove"
        return not would_double_sensitivity
