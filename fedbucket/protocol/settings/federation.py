"""The settings that all parties agree on: `federation.toml`."""

from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Annotated, Any, Literal, Self

from pydantic import Field, PrivateAttr, model_validator

from fedbucket.protocol.documents import Document, Message, sha256
from fedbucket.protocol.keys import consortium_of
from fedbucket.protocol.settings.external import EXTERNAL, list_external_conflicts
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
from fedbucket.protocol.settings.sampling import find_sampled_privacy, list_sampling_conflicts
from fedbucket.protocol.settings.secure_aggregation import SecureAggregation
from fedbucket.protocol.settings.strategy import FedAvg, Strategy
from fedbucket.protocol.settings.study import StudySettings
from fedbucket.protocol.settings.tables.models import MODELS, SUM_MODELS
from fedbucket.protocol.settings.tables.pairs import count_pair_rounds
from fedbucket.protocol.settings.tables.table import Table
from fedbucket.protocol.settings.train import TrainSettings

MAX_ROUNDS = 10_000  # far more than any real run; keeps round numbers within the key grammar
UNUSED_RATE = 1.0  # train.learning_rate of a model that does not read it
_TOLERATED = 0.1  # the share of the declared examples by which a table may grow or shrink before the first round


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
    """Nothing; the noised accuracy, charged to the same ledger; or all metrics openly, outside any guarantee."""
    noise_multiplier: Positive | None = None
    """With "noised": the sd of the noise on the number of correct answers in each round."""


class ClientEntry(Document):
    """One organisation on the roster."""

    id: Identifier
    examples: Count
    """The declared number of examples, which sets the weight, sensitivity and divisor. Further ones are not used."""
    validation_examples: Count | None = None
    """Declared number of validation examples, by which a noised accuracy is divided."""
    inbox: WatchedUrl | None = None
    """The client's bucket for tickets; None for a client whose own timer finds new models."""
    key: PublicKey | None = Field(None, exclude_if=absent_unless_used)
    """The public half of the client's key for secure aggregation, as `fedbucket keygen` prints it."""

    def fits(self, trained: int, held_back: int = 0) -> bool:
        """Return whether the declared count is near the client's training examples, or those plus the held-out ones."""
        return any(abs(found - self.examples) <= _TOLERATED * self.examples for found in (trained, trained + held_back))


class FederationSettings(Message):
    """Everything the parties agree on."""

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

    _published: bytes = PrivateAttr()

    def model_post_init(self, context: Any, /) -> None:
        """Start with the canonical encoding as the published bytes. `from_bytes` replaces it by the bytes it read."""
        self._published = self.to_bytes()

    @model_validator(mode="after")
    def _agrees_with_itself(self) -> Self:
        mistakes = list(self._contradictions())
        if mistakes:
            raise ValueError("\n".join(mistakes))
        return self

    def _contradictions(self) -> Iterator[str]:
        twice = sorted(client for client, count in Counter(entry.id for entry in self.client).items() if count > 1)
        if twice:
            yield f"client: expected every id once, got more than one {', '.join(twice)}"
        quorum = self.round.quorum
        if quorum > len(self.client):
            yield f"round.quorum: expected at most {len(self.client)}, the number of clients, got {quorum}"
        sample = self.round.sample
        if sample is not None and not quorum <= sample <= len(self.client):
            yield (
                f"round.sample: expected from {quorum}, the quorum, to {len(self.client)}, the number of clients, got "
                f"{sample}"
            )
        yield from _study_conflicts(self)
        yield from list_sampling_conflicts(self)
        if self.train.tied and not self.is_external:
            yield 'train.tied: applies only with trainer = "external", since a task\'s model shows its ties: remove it'
        conflicts = list(list_external_conflicts(self)) if self.is_external else []
        if conflicts:
            yield from conflicts
            return
        message = _person_conflict(self)
        if message:
            yield message
            return
        if self.uses_sums:
            yield from _sum_conflicts(self)
            yield from _masking_conflicts(self)
            return
        if self.guarantee and self.table is not None and self.table.include:
            yield (
                f'table.include: a client without included rows cannot train table.model = "{self.table.model}", and '
                "its silence would reveal that. Filter the files, or use " + _list_private_sum_models()
            )
        if self.guarantee and (message := self.guarantee.training_conflict(self.train)):
            yield message
        message = _metrics_conflict(self)
        if message:
            yield message
        yield from _strategy_conflicts(self)
        yield from _masking_conflicts(self)
        yield from self.table.contradictions() if self.table else ()
        if self.train.momentum and self.train.optimizer != "sgd":
            yield (
                f"train.momentum: applies only to sgd, expected 0 with {self.train.optimizer}, got "
                f"{self.train.momentum:g}"
            )
        yield from self.train.list_conflicts(self.guarantee.unit if self.guarantee else None)
        if self.train.warmup_rounds >= self.rounds:
            yield f"train.warmup_rounds: expected fewer than the {self.rounds} rounds, got {self.train.warmup_rounds}"
        if self.stop.patience is not None and self.metrics.share == "none":
            yield (
                'stop.patience: expected none, or metrics.share other than "none", because early stopping needs a '
                "shared metric"
            )

    @property
    def guarantee(self) -> Guarantee | None:
        """The federation's differential privacy guarantee; None without DP."""
        if isinstance(self.privacy, Guarantee):
            return self.privacy
        return None

    @property
    def is_external(self) -> bool:
        """Whether the clients' own code trains, through `fedbucket.connect` or `fedbucket client submit`."""
        return self.trainer == EXTERNAL

    @property
    def protects_examples(self) -> bool:
        """Whether the unit of the guarantee is one example."""
        return self.guarantee is not None and self.guarantee.unit == "example"

    @property
    def samples_rounds(self) -> bool:
        """Whether each round takes one step on a secret sample of the examples (`exchange.settings.sampling`)."""
        return find_sampled_privacy(self) is not None

    @property
    def shares_noise(self) -> bool:
        """Whether each client adds only a share of the noise, so that ε depends on secure aggregation."""
        return self.secure_aggregation is not None and self.guarantee is not None and self.guarantee.shares_noise

    @property
    def needed_to_start(self) -> int:
        """How many clients must approve a study. Masks need the key of every client."""
        if self.secure_aggregation:
            return len(self.client)
        return self.round.quorum

    @property
    def sends_exact_sums(self) -> bool:
        """Whether clients upload sums over their rows without noise."""
        return self.uses_sums and self.guarantee is None

    @property
    def uses_sums(self) -> bool:
        """Whether clients upload bounded sums over their rows (`exchange.sums`) instead of trained weights."""
        return self.table is not None and self.table.uses_sums

    @property
    def protects_persons(self) -> bool:
        """Whether the unit of the guarantee is a person. Declared examples then count persons."""
        return self.guarantee is not None and self.guarantee.unit == "person"

    @property
    def total_rounds(self) -> int:
        """How many rounds the federation has, including those that learn ranges or evaluate the model."""
        if self.table is None:
            return self.rounds
        extra = self.table.entry.count_extra_rounds(self.table, is_private=self.guarantee is not None)
        return self.rounds + extra + count_pair_rounds(self)

    @property
    def longest_wait(self) -> int:
        """Seconds after which a round without a quorum is void."""
        return max(2 * self.round.deadline, self.study.wait if self.study else 0)

    @cached_property
    def _entries(self) -> dict[str, ClientEntry]:
        """The clients by id, sorted. Cached, because each of a thousand clients looks itself up in every round."""
        return {entry.id: entry for entry in sorted(self.client, key=lambda entry: entry.id)}

    @property
    def roster(self) -> list[str]:
        """The ids of all clients, sorted."""
        return [*self._entries]

    @property
    def asked(self) -> int:
        """How many clients a round asks."""
        return self.round.sample or len(self.client)

    def entry(self, client: str) -> ClientEntry | None:
        """Return the roster's entry of `client`, None if it is not on it."""
        return self._entries.get(client)

    def declared(self, client: str) -> ClientEntry:
        """Return the roster's entry of a client that is on it."""
        return self._entries[client]

    def is_within_offer(self, client: str, examples: int) -> bool:
        """Return whether a client has at most its offered size, which is rounded up far on purpose."""
        return self.study is not None and self.study.table is not None and examples <= self.declared(client).examples

    def may_train_on(self, client: str, examples: int) -> bool:
        """Return whether a client may train on a table with this many examples.

        Of more examples than declared, only the first are used. Removing one of them would admit the next, which is a
        replacement. Under add-or-remove adjacency with unit "example", that would cost twice what was agreed.
        """
        guarantee = self.guarantee
        is_protected = guarantee is not None and (guarantee.unit, guarantee.adjacency) == ("example", "add-or-remove")
        return examples <= self.declared(client).examples or not is_protected or self.uses_sums

    @classmethod
    def from_bytes(cls, data: bytes, source: str) -> Self:
        """Parse federation.json, and keep the digest of its bytes; raises InvalidDocument."""
        settings = super().from_bytes(data, source)
        settings._published = data
        return settings

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy. With an `update`, its roster and digest are recomputed."""
        copied = super().model_copy(update=update, deep=deep)
        if update:
            for known in ("_entries", "sha256"):
                copied.__dict__.pop(known, None)
            copied._published = copied.to_bytes()
        return copied

    @property
    def published(self) -> bytes:
        """The bytes of federation.json, without the cost of encoding them again."""
        return self._published

    @cached_property
    def sha256(self) -> str:
        """The digest of federation.json, which clients pin.

        It covers the bytes as they were published, because a later version with more settings might encode them
        differently.
        """
        return sha256(self._published)


def with_unused_training(content: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the content of a federation.toml, with a learning rate filled in if its model does not read one."""
    table = content.get("table")
    train = content.get("train", {})
    uses_sums = isinstance(table, dict) and table.get("model") in SUM_MODELS
    if isinstance(train, dict) and (uses_sums or content.get("trainer") == EXTERNAL):
        return {**content, "train": {"learning_rate": UNUSED_RATE} | train}
    return content


def _study_conflicts(settings: "FederationSettings") -> Iterator[str]:
    """Yield the conflicts between the settings and being a consortium's study, or a stand-alone federation."""
    if settings.study is None:
        if consortium_of(settings.name):
            yield f"name: expected no dot, which only the study of a consortium has, got {settings.name!r}"
        return
    if not consortium_of(settings.name):
        yield f"name: expected CONSORTIUM.STUDY with a [study] section, got {settings.name!r}"
    if any(entry.key for entry in settings.client):
        yield "client.key: the members of a consortium create their keys for each study: leave it out"
    if settings.uses_sums and settings.study.task_sha256:
        yield "study.task_sha256: this table model is built in and runs no task code: leave it out"
    if settings.table is None and not settings.study.task_sha256 and not settings.is_external:
        yield "study.task_sha256: is missing: a study without a [table] needs a task"


def _person_conflict(settings: "FederationSettings") -> str | None:
    """Return why a person cannot be the unit of this federation; None if it can, or is not."""
    if settings.guarantee is None or settings.guarantee.unit != "person":
        return None
    if not settings.uses_sums:
        return (
            f'privacy.unit: "person" needs table.model = {_list_private_sum_models()}. In a PyTorch task, make '
            'one example per person and use "example": collate() may turn it into several rows (slices or crops), '
            'which are clipped together. Or use "client"'
        )
    if settings.table is not None and settings.table.person is None:
        return 'table.person: is missing: privacy.unit = "person" needs the column that identifies a person'
    return None


def _list_private_sum_models() -> str:
    names = [f'"{name}"' for name in SUM_MODELS if MODELS[name].has_privacy and not MODELS[name].is_report]
    return f"{', '.join(names[:-1])} or {names[-1]}"


def _sum_conflicts(settings: "FederationSettings") -> Iterator[str]:
    """Yield what a table model that is fitted from bounded sums cannot honour. Settings that it can ignore pass."""
    assert settings.table is not None
    yield from settings.table.contradictions()
    guarantee = settings.guarantee
    model = f'table.model = "{settings.table.model}"'
    instead = "or propose another model with `fedbucket new --model`"
    if guarantee is not None and not settings.table.entry.has_privacy:
        yield f'privacy: {model} has no differential privacy: set mechanism = "none", {instead}'
    elif guarantee is not None and not guarantee.noises_sums:
        needed = 'mechanism = "ornstein-uhlenbeck" and unit = "example" or "person"'
        yield f"privacy: {model} needs {needed}: set these, {instead}"
    if not settings.strategy.takes_sums:
        yield f"strategy: {model} adds up sums and cannot use {settings.strategy.name}: remove it, {instead}"
    yield from _entry_conflicts(settings, settings.table)
    if settings.table.per_site and settings.secure_aggregation is not None:
        yield "table.per_site: publishes each site's own figures, which secure aggregation would hide"


def _entry_conflicts(settings: "FederationSettings", table: Table) -> Iterator[str]:
    """Yield the conflicts with the rules of the table's own model."""
    if table.entry.section is not None and table.model not in table.sections:
        return  # the table reports that
    fixed = table.entry.fixed_rounds(table)
    if fixed is not None and settings.rounds != fixed:
        yield f'rounds: expected {fixed}, as this "{table.model}" study fits nothing, got {settings.rounds}'
    yield from table.entry.find_study_conflicts(settings, table)


def _metrics_conflict(settings: "FederationSettings") -> str | None:
    """Return the conflict between `[metrics]` and the other settings; None if there is none."""
    share = settings.metrics
    guarantee = settings.guarantee
    if (share.share == "noised") != (share.noise_multiplier is not None):
        return 'metrics.noise_multiplier: is required with share = "noised", and not allowed otherwise'
    if share.share != "noised":
        return None
    if guarantee is None or not guarantee.noises_accuracy:
        return 'metrics.share: "noised" works with mechanism "ornstein-uhlenbeck" and unit "example" only'
    if settings.stop.patience is not None and settings.stop.metric != "accuracy":
        return f'stop.metric: "noised" shares the accuracy only, expected "accuracy", got "{settings.stop.metric}"'
    undeclared = [entry.id for entry in settings.client if entry.validation_examples is None]
    if undeclared:
        return f'metrics.share: "noised" needs validation_examples of every client; missing for {undeclared}'
    return None


def _strategy_conflicts(settings: "FederationSettings") -> Iterator[str]:
    """Yield the conflicts between `[strategy]` and the other settings."""
    strategy = settings.strategy
    guarantee = settings.guarantee
    quorum = settings.round.quorum
    if getattr(strategy, "weights", None) == "precision" and not (guarantee and guarantee.weighs_releases):
        yield (
            'strategy.weights: "precision" weights by the known noise of each release: expected privacy.mechanism = '
            '"ornstein-uhlenbeck" with debias = "exact"'
        )
    yield from strategy.contradictions(quorum)


def _masking_conflicts(settings: "FederationSettings") -> Iterator[str]:
    """Yield the conflicts with secure aggregation, which hides individual updates from the parent."""
    keys = {entry.id: entry.key for entry in settings.client}
    secure = settings.secure_aggregation
    if secure is None:
        if any(keys.values()):
            yield "client.key: needs [secure_aggregation], which is missing"
        return
    if settings.study is None and (missing := sorted(client for client, key in keys.items() if key is None)):
        yield f"client.key: is missing for {', '.join(missing)}: each runs `fedbucket keygen` and sends the line"
    twice = [client for client, key in keys.items() if key and list(keys.values()).count(key) > 1]
    if twice:
        yield f"client.key: expected a different key for each client, got the same one for {', '.join(twice)}"
    yield from secure.contradictions(len(settings.client), settings.round.quorum)
    if settings.round.max_update_norm is not None:
        yield (
            "round.max_update_norm: the norm of a masked update cannot be checked under secure aggregation: remove "
            "this setting"
        )
    if settings.guarantee and not settings.shares_noise and secure.lattice is not None:
        yield f"secure_aggregation.lattice: applies to shared noise, not to {settings.guarantee.mechanism}: remove it"
    if settings.uses_sums:
        return
    weights = getattr(settings.strategy, "weights", None)
    if not settings.strategy.takes_sums or weights == "precision":
        yield (
            f"strategy: {settings.strategy.name} with weights {weights!r} needs individual updates, which secure "
            "aggregation hides"
        )
    elif settings.guarantee and (message := settings.guarantee.masking_conflict(settings.train, weights)):
        yield f"secure_aggregation: {message}"
