"""A client's side of a table model that is fitted from bounded sums: it reads its file and sums over the rows.

A table is summed in *parts*: a single part if it is held in memory, and otherwise *blocks* of parsed rows on disk. An
*exact* sum has no noise, so the client sends it only if it is empty, or covers at least `min_rows` persons.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path

import numpy as np

from fedbucket.client.assignment import Assignment
from fedbucket.client.blocks import ClientBlocks
from fedbucket.client.checkpoints import Checkpoint
from fedbucket.client.data import client_source
from fedbucket.client.holdout_key import derive_holdout_key, derive_partition_key
from fedbucket.client.update import Learned
from fedbucket.learners.built_in import BUILT_IN, task_mismatch
from fedbucket.learners.counted_rows import CountedRows
from fedbucket.protocol.errors import NotFound, TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.protocol.sums import SUM
from fedbucket.protocol.weights import layout
from fedbucket.table_models.sums.min_rows import count_persons, list_cells
from fedbucket.table_models.sums.plans import learner_of, sum_kind_of
from fedbucket.table_models.sums.scale import find_block_obstacle, judge_size
from fedbucket.tables.blocks.plan import RowPlan
from fedbucket.tables.blocks.size import is_large
from fedbucket.tables.blocks.table import BlockRows, MemoryRows, TableRows
from fedbucket.tables.checks.fitness import describe_negative_amounts
from fedbucket.tables.checks.verdict import has_too_many_malformed, skipping_malformed
from fedbucket.tables.formats import limits
from fedbucket.tables.formats.sources import declaration_of, fingerprint
from fedbucket.tables.rows.columns import Split
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.rows.holdout import HELD_OUT
from fedbucket.wording import count

log = logging.getLogger(__name__)

_NOTABLE_ROW_GAP = 10  # the smallest difference between declared and actual rows that is logged

NO_USABLE_ROWS = Notice(
    "no-usable-rows",
    "This site has no usable row.",
    "No row meets the inclusion criteria and has the outcome and every needed value. The site still answers every "
    "round, and adds nothing to the result.",
)


class SiteFacts:
    """Lazily computed facts about a site's whole table. Each takes at most one pass over the rows."""

    def __init__(self, settings: FederationSettings, rows: TableRows) -> None:
        self.rows = rows
        self._kind = sum_kind_of(settings)

    @cached_property
    def cells(self) -> list[CountedRows]:
        """The groups of rows, or *cells*, to which `min_rows` applies, each with its size."""
        kind = self._kind
        summed = (kind.usable_rows(kind.table, part.training) for part in self.rows.parts())
        return list_cells(kind.table, summed, kind.list_splits())

    @cached_property
    def held_out_persons(self) -> int:
        """The number of held-out persons or, without a person column, of held-out rows."""
        return count_persons(part.held_out for part in self.rows.parts())

    @cached_property
    def summary(self) -> Floats:
        """Counts over the whole table that a block's exact sum may need: the total of the kind's `summarize_block`."""
        block_summaries = (self._kind.summarize_block(part.training) for part in self.rows.parts())
        return np.asarray(sum(block_summaries))


@dataclass(frozen=True)
class _PartSum:
    """A callable that sums one part of a table, and can be sent to a worker process.

    Attributes:
        model: the global model's file. It is untrusted, so the learner validates it in each call.
        summary: the site's total of `summarize_block`; empty unless exact sums are computed in blocks.
        uses_held_out: False if `min_rows` forbids summing the held-out rows.
    """

    settings: FederationSettings
    client: str
    round: int
    model: bytes
    summary: Floats
    uses_held_out: bool

    def __call__(self, part: Split) -> Floats:
        kind = sum_kind_of(self.settings)
        # Label the rows with their site and with facts about its whole table, if this kind of model needs them.
        training = kind.mark_block(kind.mark_rows(part.training, self.client), self.summary)
        if self.uses_held_out:
            held_out = part.held_out
        else:
            held_out = part.held_out.take(slice(0))  # no rows
        split = replace(part, training=training, held_out=held_out)
        return kind.learner.for_site(self.client).row_sum(self.round, layout.load(self.model), split)


class TableSums:
    """Computes a client's sum for each round. The parsed rows stay in memory, or in blocks, until the file changes.

    Args:
        folder: the base of a relative data path.
        cache: the folder for data downloaded from a bucket.
        state: the client's private store.
        holdout_key: the hold-out key of a trial or a check. None uses the study's key.
        find_source: returns the location of the client's data. The default is `client_source`.
        is_deployed: False in a local run.
        is_function: whether the client runs in a cloud function, and so cannot use blocks.
        shares_memory: whether this process also holds the tables of the other sites.
    """

    def __init__(
        self,
        settings: ClientSettings,
        folder: Path,
        cache: Path | None,
        state: Store | None = None,
        holdout_key: bytes | None = None,
        find_source: Callable[[], str] | None = None,
        *,
        is_deployed: bool = False,
        is_function: bool = False,
        shares_memory: bool = False,
    ) -> None:
        self._folder = folder
        self._cache = cache
        self._is_function = is_function
        self._shares_memory = shares_memory
        # None keeps a deployed client's blocks until the study ends. The blocks of a local run are temporary.
        local_folder = None if is_deployed else (cache or folder)
        self._blocks = ClientBlocks(settings, local_folder)
        self._client = settings
        self._find_source = find_source or partial(client_source, folder, settings, cache)
        self._state = state
        self._given_key = holdout_key
        self._derived_keys: dict[str, bytes] = {}
        self._cached_facts: SiteFacts | None = None
        self._cached_version: object = None

    def __call__(self, assignment: Assignment, /) -> Learned:
        """Return the round's sum before noise.

        Raises:
            TaskError: the agreement names another task, the file is not a table with the agreed columns, or an
                exact sum or one of its groups would cover fewer persons than `min_rows`.
            InvalidTensorFile: the global model has other tensors than the settings imply.
        """
        settings = assignment.settings
        round_ = assignment.round
        client = self._client.id
        learner = learner_of(settings)
        if assignment.agreement.task not in BUILT_IN:
            raise task_mismatch(settings, f"task = {assignment.agreement.task!r}")

        facts = self.read(settings)
        uses_held_out = self._apply_min_rows(assignment, facts)
        if round_ == 0:
            for note in [*self._list_notes(facts.rows, settings), *_note_negative_amounts(facts.rows, settings)]:
                log.warning("%s: %s", client, note)

        has_blocks = isinstance(facts.rows, BlockRows)
        if has_blocks and settings.sends_exact_sums:
            summary = facts.summary
        else:
            summary = np.zeros(0)  # a single part is the whole table, and a private sum must treat each row by itself
        sum_part = _PartSum(settings, client, round_, assignment.model, summary, uses_held_out)
        part_sums = facts.rows.map(sum_part)
        total = next(part_sums)
        for part_sum in part_sums:  # in the order of the blocks, so that rounding does not depend on the workers
            total = total + part_sum
            # Let a job pause between blocks. Pausing requires a checkpoint, but a resumed sum starts again from the
            # first block, so a placeholder is enough.
            assignment.checkpointer.step_done(lambda: Checkpoint({"cached": np.zeros(1)}, {}))
        if has_blocks:
            total = learner.finish_sum(round_, total)  # for example, carry digits that grew too large in the addition
        return Learned({SUM: total}, is_sum=True)

    def read(self, settings: FederationSettings) -> SiteFacts:
        """Locate the client's file, and return its rows; raises TaskError."""
        try:
            return self.read_located(self._find_source(), settings)
        except NotFound, TaskError:
            self._blocks.delete(settings.name)  # the blocks copy the table, so they must go if the table is removed
            raise

    def find_holdout_key(self, settings: FederationSettings) -> bytes:
        """Return the key of the hash that decides which rows a study holds out."""
        if settings.sha256 not in self._derived_keys:
            key = self._given_key or derive_holdout_key(settings, self._client, self._state)
            self._derived_keys = {settings.sha256: key}  # only the latest study's key is kept
        return self._derived_keys[settings.sha256]

    def _list_notes(self, rows: TableRows, settings: FederationSettings) -> list[str]:
        """Return a remark for the local log if no row is usable, or the table differs from its declared size."""
        entry = settings.declared(self._client.id)
        actual = rows.counts.training_units
        kind = sum_kind_of(settings)
        has_usable_rows = any(kind.count_summed_rows(part.training) for part in rows.parts())
        if not has_usable_rows:
            return [str(NO_USABLE_ROWS)]
        trained, held_out = divide_as_declared(settings, trained=actual, held_out=rows.counts.held_out_units)
        # A size that was declared with `fedbucket offer` is rounded up coarsely, so any smaller table is accepted.
        if entry.fits(trained, held_out) or settings.is_within_offer(entry.id, actual):
            return []
        if abs(actual - entry.examples) < _NOTABLE_ROW_GAP:
            return []
        if _is_counted_differently(settings, entry.examples, actual):
            return []
        return [f"{entry.examples} examples are declared, and there are {actual} to train on; all of them are used"]

    def _apply_min_rows(self, assignment: Assignment, facts: SiteFacts) -> bool:
        """Return whether there are enough held-out rows to sum; raises TaskError for too few training rows."""
        required = required_rows(self._client, assignment.settings)
        if not required:
            return True
        for cell in facts.cells:
            if cell.is_too_small(required):
                raise TaskError(_describe_refusal(self._client, cell))
        has_too_few = 0 < facts.held_out_persons < required
        if has_too_few and learner_of(assignment.settings).plan[assignment.round].held_out:
            log.warning("%s: fewer held-out rows than min_rows: they are left out of the evaluation", self._client.id)
        return not has_too_few

    def read_located(self, path: str, settings: FederationSettings) -> SiteFacts:
        """Return the rows in the client's file, which the caller has located; raises TaskError."""
        table = learner_of(settings).study.table
        if table.holdout == "secret" and table.encoder is not None and table.encoder.reads == "image":
            # Do not cache: an image's content decides whether its row is held out, and can change while the table stays
            # the same.
            return self._parse(path, settings)
        version = (path, settings.sha256, fingerprint(Path(path)))
        if self._cached_facts is not None and self._cached_version == version and self._cached_facts.rows.is_intact():
            return self._cached_facts
        self._cached_facts = None  # frees the earlier rows first
        self._cached_facts = self._parse(path, settings)
        self._cached_version = version
        return self._cached_facts

    def _parse(self, path: str, settings: FederationSettings) -> SiteFacts:
        """Read the file.

        With differential privacy, a few malformed lines are skipped. Otherwise one record could stop the client, and
        the parent would learn from the silence that the record exists.
        """
        # If the site itself declares `skip_malformed`, reading `path` skips these lines, and no limit is applied here.
        skips_for_privacy = settings.uses_dp and not declaration_of(path).skip_malformed
        source = skipping_malformed(path) if skips_for_privacy else path
        rows = self._open(source, settings)
        skipped = rows.counts.skipped_lines
        if skips_for_privacy and skipped:
            problem = f"{count(skipped, 'malformed line')} in {path}: `fedbucket check` shows the first"
            if has_too_many_malformed(skipped, rows.counts.parsed_rows):
                raise TaskError(f"nothing is sent, because there are {problem}")
            log.warning("%s: left out %s", self._client.id, problem)
        return SiteFacts(settings, rows)

    def _open(self, source: str, settings: FederationSettings) -> TableRows:
        """Open the table in blocks if it is large and the study allows that, and otherwise read it into memory."""
        client = self._client
        table = learner_of(settings).study.table
        is_exact = settings.sends_exact_sums
        # `min_rows` counts persons. If the study has no person column, it uses the one in the client's own settings.
        own_person = None
        if is_exact and client.min_rows and table.person is None:
            own_person = client.person
        plan = RowPlan(
            table,
            per_person=settings.protects_persons,
            with_persons=is_exact,
            holdout_key=self.find_holdout_key(settings),
            own_person=own_person,
        )

        # If this process holds all sites' tables, and they are large together, lower the size at which blocks are used.
        columns = len(table.read_columns)
        declared_rows = sum(entry.examples for entry in settings.client)
        is_memory_scarce = self._shares_memory and declared_rows * columns > limits.CROWDED_VALUES
        max_values = limits.SAMPLE_VALUES if is_memory_scarce else None
        if find_block_obstacle(settings, client, self._is_function):
            judge_size(source, settings, client, self._is_function)  # raises if the table does not fit into memory
        elif is_large(source, columns, max_values):
            # The partition key decides which block each row goes to.
            plan = replace(plan, partition_key=derive_partition_key(settings, client, self._state, self._given_key))
            return self._blocks.open(settings.name, source, plan, self._identify_data(Path(source)), self._folder)
        self._blocks.delete(settings.name)  # a table that has shrunk may have left blocks behind
        return MemoryRows(plan.read(source))

    def _identify_data(self, path: Path) -> object:
        """Return a value that changes whenever the data change.

        For a download, this is its path relative to the cache. That path encodes the versions of the bucket's objects,
        and is the same in every job.
        """
        if self._cache is not None and in_bucket(self._client.data) and path.is_relative_to(self._cache):
            return path.relative_to(self._cache)
        return fingerprint(path)


def _note_negative_amounts(rows: TableRows, settings: FederationSettings) -> list[str]:
    """Return a remark on negative targets, which a model with the log link replaces by 0."""
    table = settings.table
    if table is None or not table.has_log_link:
        return []
    negative_rows = 0
    for part in rows.parts():
        for subset in (part.training, part.held_out):
            negative_rows += int((subset.values[table.target] < 0).sum())
    return describe_negative_amounts(table, negative_rows)


def _is_counted_differently(settings: FederationSettings, declared: int, actual: int) -> bool:
    """Return whether the study's design explains a gap between the declared and the actual training rows.

    Sites declare only the rows that have an outcome, so a study without an outcome can use more rows. A member of a
    consortium declares its whole table, so a study with inclusion criteria can use fewer rows.
    """
    if settings.table is None:
        return False
    if actual > declared:
        return settings.table.outcome is None  # the study keeps the rows without a target
    return settings.in_consortium and bool(settings.table.include)


def divide_as_declared(settings: FederationSettings, trained: int, held_out: int) -> tuple[int, int]:
    """Return the numbers of training and held-out rows to compare with the site's declared size.

    A study that uses all rows may have inherited its declared size from a study that holds out a fifth. For the
    comparison, a fifth of its rows are therefore treated as held out.
    """
    if settings.table is None or settings.table.holds_out_rows:
        return trained, held_out
    fifth = trained // HELD_OUT  # one in every `HELD_OUT` rows
    return trained - fifth, fifth


def required_rows(client_settings: ClientSettings, settings: FederationSettings) -> int:
    """Return the minimum number of persons that a sum must cover.

    With differential privacy this is 0, because refusing a small sum would itself reveal something about the data.
    """
    if settings.sends_exact_sums:
        return client_settings.min_rows or 0
    return 0


def _describe_refusal(client: ClientSettings, cell: CountedRows) -> str:
    if cell.name:
        remedy = "merged levels or fewer columns"
    else:
        remedy = "wider inclusion criteria"
    return (
        f"{client.id} sends no exact sum over {cell}: client.toml has min_rows = {client.min_rows}. "
        f"Ask for differential privacy or {remedy}, or lower min_rows"
    )
