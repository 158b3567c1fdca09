"""What one organisation keeps to itself."""

from collections import Counter
from typing import Literal, Self

from pydantic import Field, model_validator

from fedbucket.exchange.documents import Document
from fedbucket.exchange.guarantee import in_words
from fedbucket.exchange.keys import consortium_of
from fedbucket.exchange.settings.fields import (
    ConsortiumName,
    Count,
    FederationName,
    Identifier,
    Positive,
    Seconds,
    Sha256,
    Share,
    StoreUrl,
    Text,
    WatchedUrl,
    absent_unless_used,
)
from fedbucket.exchange.settings.file_format import FileFormat
from fedbucket.exchange.settings.identity import Identity


class Budget(Document):
    """What an organisation grants on one data set, over all federations together."""

    unit: Literal["example", "person", "client"]
    adjacency: Literal["add-or-remove", "replace-one"]
    epsilon: Positive
    delta: Share

    @property
    def in_words(self) -> str:
        """What belongs to every printed ε of the budget: its unit, its adjacency and its δ."""
        return in_words(self.unit, self.adjacency, self.delta)


class Agreement(Document):
    """What an organisation agrees to for one federation; anything outside is refused by name."""

    federation: FederationName
    task: str
    """The path of the task module, deployed by the organisation itself."""
    parent: StoreUrl | None = None
    """The parent bucket; `fedbucket run` brings its own."""
    key: Text | None = None
    """The private key for secure aggregation, as `fedbucket keygen` wrote it: a path, or env:NAME of a variable that
    holds it."""
    settings_sha256: Sha256 | None = None
    """The SHA-256 of the settings that the client agrees to; required wherever the parent is somebody else."""
    mechanisms: tuple[str, ...] = ("none",)
    max_epsilon: Positive | None = None
    """The largest ε of the whole federation, at the δ of the budget; required for any mechanism but "none"."""
    max_epsilon_if_masks_fail: Positive | None = Field(None, exclude_if=absent_unless_used)
    """The largest ε that remains if secure aggregation fails and the parent sees this client's own updates, at the δ of
    the budget. None accepts any, with a warning."""
    max_rounds: Count | None = None
    max_examples: Count | None = None
    """The largest number of examples that the organisation will disclose."""
    share_metrics: bool = False


class Membership(Document):
    """An organisation's membership of a consortium. `fedbucket join` writes it."""

    name: ConsortiumName
    id: Sha256
    """The consortium's random id, from the invitation."""
    parent: StoreUrl
    """The parent bucket."""
    relayed: bool = False
    """Whether only the deployed functions can read the parent bucket. Commands then read the functions' copies."""


class ClientSettings(Document):
    """One organisation's own settings."""

    id: Identifier
    data: str
    """Handed to the task's data(source, split); a path is relative to the settings' folder."""
    state: StoreUrl | None = None
    """The bucket for private state (ledger, releases, checkpoints), on which the parent has no right; `fedbucket run`
    brings its own."""
    inbox: WatchedUrl | None = None
    """The organisation's bucket for tickets, if it has one; `fedbucket run` brings its own."""
    time_limit: Seconds = 540
    """Seconds that a function may run. While one call trains, other calls wait that long before they train the same
    round."""
    timer_limit: Seconds | None = None
    """Seconds that the function of the timer may run; None for `time_limit`."""
    dataset: Identifier = "data"
    """The name of the privacy account: one data set, one account, whatever the federation."""
    budget: Budget | None = None
    """What may be spent on the data set in all; without it only mechanism "none" trains."""
    device: str = "cpu"
    micro_batch: Count | None = None
    """How many examples' gradients are held at a time: memory grows with this number, and results do not change. None
    takes 64, and up to 1024 with a small model of linear layers."""
    min_rows: Count | None = Field(None, exclude_if=absent_unless_used)
    """Without differential privacy, the fewest rows over which a table model's exact sum is sent."""
    file: FileFormat | None = Field(None, exclude_if=absent_unless_used)
    """How the site's table is written."""
    agreement: tuple[Agreement, ...] = ()
    consortium: tuple[Membership, ...] = Field((), exclude_if=lambda memberships: not memberships)
    approvals: StoreUrl | None = Field(None, exclude_if=absent_unless_used)
    """The bucket in which people approve studies. Functions may only read it."""
    masking_keys: StoreUrl | None = Field(None, exclude_if=absent_unless_used)
    """The bucket for the masking keys of studies, without versions, retention or backups."""
    identity: tuple[Identity, ...] = ()
    """Who the client's functions are in another cloud, for the parent's bucket there."""

    @model_validator(mode="after")
    def _agrees_once(self) -> Self:
        names = Counter(agreement.federation for agreement in self.agreement)
        if twice := [name for name, count in names.items() if count > 1]:
            raise ValueError(f"agreement: expected one per federation, got several for {', '.join(twice)}")
        if len({membership.name for membership in self.consortium}) < len(self.consortium):
            raise ValueError("consortium: expected every name once")
        if studies := [name for name in names if consortium_of(name)]:
            raise ValueError(f"agreement: {studies[0]} is a study of a consortium: use `fedbucket approve` instead")
        return self

    def membership_of(self, consortium: str | None) -> Membership | None:
        """Return the membership of `consortium`; None if the client has not joined it."""
        return next((membership for membership in self.consortium if membership.name == consortium), None)

    def agreement_on(self, federation: str) -> Agreement | None:
        """Return what was agreed for `federation`, None if nothing was."""
        return next((agreement for agreement in self.agreement if agreement.federation == federation), None)
