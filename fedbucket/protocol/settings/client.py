"""The private settings of one organisation: `client.toml`."""

from collections import Counter
from pathlib import PurePath
from typing import Literal, Self

from pydantic import Field, PrivateAttr, model_validator

from fedbucket.protocol.documents import Document
from fedbucket.protocol.keys import consortium_of
from fedbucket.protocol.privacy.guarantee import format_guarantee
from fedbucket.protocol.settings.dask import DaskSettings
from fedbucket.protocol.settings.fields import (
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
from fedbucket.protocol.settings.file_format import FileSection
from fedbucket.protocol.settings.identity import Identity

DEFAULT_TABLE = "default"
"""The name of the table that the top-level settings `data`, `person`, `dataset`, `budget` and `file` describe."""


class Budget(Document):
    """The privacy budget of one data set, over all federations together."""

    unit: Literal["example", "person", "client"]
    adjacency: Literal["add-or-remove", "replace-one"]
    epsilon: Positive
    delta: Share

    @property
    def in_words(self) -> str:
        """The text that accompanies every printed ε of the budget: its unit, its adjacency and its δ."""
        return format_guarantee(self.unit, self.adjacency, self.delta)


class Agreement(Document):
    """An organisation's consent to one federation. Settings outside it are refused, with the reason."""

    federation: FederationName
    task: str
    """The path of the task module, deployed by the organisation itself."""
    parent: StoreUrl | None = None
    """The parent bucket. `fedbucket run` uses its own."""
    key: Text | None = None
    """The private key from `fedbucket keygen`, for secure aggregation: a path, or env:NAME for a variable."""
    settings_sha256: Sha256 | None = None
    """The SHA-256 of the settings that the client agrees to. Required unless the client is its own parent."""
    mechanisms: tuple[str, ...] = ("none",)
    """The allowed values of `privacy.mechanism`. With `max_epsilon`, "none" counts only if it is written out."""
    max_epsilon: Positive | None = None
    """The largest ε of the whole federation, at the δ of the budget; required for any mechanism but "none"."""
    max_epsilon_if_masks_fail: Positive | None = Field(None, exclude_if=absent_unless_used)
    """The largest ε that remains if secure aggregation fails and the parent sees this client's own updates, at the δ of
    the budget. None accepts any, with a warning."""
    max_rounds: Count | None = None
    max_examples: Count | None = None
    """The largest number of examples that the study's roster may declare for this client."""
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
    mechanisms: tuple[str, ...] | None = Field(None, exclude_if=absent_unless_used)
    """The values of `privacy.mechanism` that a study may have. None accepts any. Open metrics need "none" too."""
    max_epsilon_if_masks_fail: Positive | None = Field(None, exclude_if=absent_unless_used)
    """The largest ε of a study if its secure aggregation fails, as in `Agreement`. None accepts any."""
    default_table: Identifier | None = Field(None, exclude_if=absent_unless_used)
    """The table to use for a study that does not ask for a particular table. None selects `data`."""
    tables: dict[Identifier, Identifier] = Field({}, exclude_if=lambda tables: not tables)
    """Maps the label by which a study asks for a table to the site's own table. `fedbucket offer` adds entries."""


class Torchrun(Document):
    """`[torchrun]`: how the ranks of `fedbucket client job` connect."""

    trusted_network: bool = False
    """Whether ranks may be on several machines. Their traffic has no noise and no encryption."""
    timeout: Count = 3600
    """Seconds that rank 0 waits for another rank before the round fails."""


class NamedTable(Document):
    """A further table or image collection. Its settings mean the same as those of the default table."""

    data: str
    person: Text | None = None
    dataset: Identifier | None = None
    """The name of the table's ledger. None shares the default table's ledger.

    Naming a separate ledger declares that no person in this table is also in the tables of other ledgers.
    """
    budget: Budget | None = None
    """The budget of the table's ledger, if that ledger is separate."""
    file: FileSection | None = None


class ClientSettings(Document):
    """One organisation's own settings."""

    id: Identifier
    data: str
    """Passed to the task's data(source, split). A path is relative to the folder of the settings."""
    state: StoreUrl | None = None
    """The bucket for private state (ledger, releases, checkpoints), which the parent cannot access.

    `fedbucket run` uses its own.
    """
    inbox: WatchedUrl | None = None
    """The organisation's bucket for tickets, if it has one. `fedbucket run` uses its own."""
    time_limit: Seconds = 540
    """Seconds that a function may run. While one call trains, other calls wait that long before they train the same
    round."""
    timer_limit: Seconds | None = None
    """Seconds that the timer's function may run; None for `time_limit`."""
    max_script_pause: Seconds | None = Field(None, exclude_if=absent_unless_used)
    """The longest pause between a waiting script's polls, in seconds. None lets the pauses grow to a minute."""
    dataset: Identifier = "data"
    """The name of the privacy ledger. A data set has one ledger for all federations."""
    budget: Budget | None = None
    """The total privacy budget of the data set. Without it, only the mechanism "none" can train."""
    device: str = "cpu"
    micro_batch: Count | None = None
    """How many examples' gradients are in memory at a time. It does not change the results.

    None selects 64, or up to 1024 for a small model of linear layers. On a GPU, it follows from the total memory.
    """
    torchrun: Torchrun | None = Field(None, exclude_if=absent_unless_used)
    min_rows: Count | None = Field(None, exclude_if=absent_unless_used)
    """Without differential privacy, the smallest group over which a table model's exact sum is sent.

    It counts persons if the study identifies them, and otherwise rows.
    """
    person: Text | None = Field(None, exclude_if=absent_unless_used)
    """The column that identifies a person. Tables that share a ledger must identify the same persons."""
    tables: dict[Identifier, NamedTable] = Field({}, exclude_if=lambda tables: not tables)
    """The organisation's further tables, by its own names for them."""
    file: FileSection | None = Field(None, exclude_if=absent_unless_used)
    """How the site's table is written."""
    encoder: str | None = Field(None, exclude_if=absent_unless_used)
    """The site's copy of the study's encoder, used instead of the Hugging Face Hub.

    It is a folder (relative to the settings) or a prefix in a bucket.
    """
    scratch: Text | None = Field(None, exclude_if=absent_unless_used)
    """The absolute path of a folder for a large table's blocks. None selects $FEDBUCKET_SCRATCH, or else $TMPDIR."""
    dask: DaskSettings | None = Field(None, exclude_if=absent_unless_used)
    """The workers that sum a large table's blocks. None sums them in the client's own process."""
    agreement: tuple[Agreement, ...] = ()
    consortium: tuple[Membership, ...] = Field((), exclude_if=lambda memberships: not memberships)
    approvals: StoreUrl | None = Field(None, exclude_if=absent_unless_used)
    """The bucket in which people approve studies. Functions may only read it."""
    masking_keys: StoreUrl | None = Field(None, exclude_if=absent_unless_used)
    """The bucket for the masking keys of studies, without versions, retention or backups."""
    identity: tuple[Identity, ...] = ()
    """The identities with which the client's functions access a parent bucket in another cloud."""
    trial: bool = Field(default=False, exclude_if=lambda trial: not trial)
    """Whether one person runs all sites, so that masking keys from `fedbucket new` are accepted."""

    _table_name: str = PrivateAttr(DEFAULT_TABLE)

    @model_validator(mode="after")
    def _check_scratch(self) -> Self:
        if self.scratch is not None and not PurePath(self.scratch).is_absolute():
            raise ValueError(f"scratch: expected the absolute path of a folder, got {self.scratch!r}")
        return self

    @model_validator(mode="after")
    def _check_tables(self) -> Self:
        """Refuse a table named "default", two budgets for one ledger, and a membership that names an unknown table."""
        if DEFAULT_TABLE in self.tables:
            raise ValueError(f"tables.{DEFAULT_TABLE}: that name is reserved for the table in `data`: choose another")
        tables = self.list_tables()
        for name, table in self.tables.items():
            ledger_budget = tables[name].budget
            if table.budget is not None and table.budget != ledger_budget:
                raise ValueError(
                    f"tables.{name}.budget: its ledger {tables[name].dataset!r} is shared with another table, which "
                    "determines the budget. Remove this budget or, if the table's persons are in no other table, set "
                    "`dataset` to give it a separate ledger"
                )
        for membership in self.consortium:
            referenced_tables = {membership.default_table or DEFAULT_TABLE, *membership.tables.values()}
            unknown = referenced_tables - tables.keys()
            if unknown:
                raise ValueError(
                    f"consortium {membership.name}: names the table {min(unknown)!r}, which is not in [tables]"
                )
        return self

    @property
    def table_name(self) -> str:
        """The name of the table that `data` currently refers to; see `with_table`."""
        return self._table_name

    def list_tables(self) -> dict[str, NamedTable]:
        """Return all tables by name, the default one first, each with the name and the budget of its ledger."""
        top_level = NamedTable(
            data=self.data, person=self.person, dataset=self.dataset, budget=self.budget, file=self.file
        )
        # After `with_table`, the top-level fields hold the selected table, and `self.tables` holds the real default.
        default = self.tables.get(DEFAULT_TABLE, top_level)
        tables = {DEFAULT_TABLE: default} | self.tables

        # The default ledger takes the default table's budget, even if that is None. Any other ledger takes the budget
        # of its first table that states one.
        budgets = {default.dataset: default.budget}
        for table in tables.values():
            if table.budget is not None:
                budgets.setdefault(table.dataset or default.dataset, table.budget)

        resolved_tables = {}
        for name, table in tables.items():
            dataset = table.dataset or default.dataset
            resolved_tables[name] = table.model_copy(update={"dataset": dataset, "budget": budgets.get(dataset)})
        return resolved_tables

    def with_table(self, name: str) -> Self:
        """Return the settings with the table `name` in the top-level fields, for code that reads a single table.

        The result still lists all tables, so another one can be selected from it. It is not meant to be stored.
        """
        if name == self._table_name:
            return self
        tables = self.list_tables()
        top_level_fields = dict(tables[name])  # each field of `NamedTable` has the name of a top-level setting
        selected = self.model_copy(update=top_level_fields | {"tables": tables})
        selected._table_name = name
        return selected

    @model_validator(mode="after")
    def _check_agreements(self) -> Self:
        agreement_counts = Counter(agreement.federation for agreement in self.agreement)
        duplicates = [name for name, count in agreement_counts.items() if count > 1]
        if duplicates:
            raise ValueError(f"agreement: expected one per study, got several for {', '.join(duplicates)}")
        if len({membership.name for membership in self.consortium}) < len(self.consortium):
            raise ValueError("consortium: expected every name once")
        studies = [name for name in agreement_counts if consortium_of(name)]
        if studies:
            raise ValueError(f"agreement: {studies[0]} is a study of a consortium: use `fedbucket approve` instead")
        return self

    def membership_of(self, consortium: str | None) -> Membership | None:
        """Return the membership of `consortium`; None if the client has not joined it."""
        for membership in self.consortium:
            if membership.name == consortium:
                return membership
        return None

    def agreement_on(self, federation: str) -> Agreement | None:
        """Return the agreement on `federation`; None if there is none."""
        for agreement in self.agreement:
            if agreement.federation == federation:
                return agreement
        return None
