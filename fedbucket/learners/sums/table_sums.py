"""A client's side of a table model that is fitted from bounded sums: it reads its file and sums over the rows."""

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
from fedbucket.learners.sums.min_rows import Cell, count_persons, list_cells
from fedbucket.learners.sums.plans import learner_of, sum_kind_of
from fedbucket.learners.sums.scale import find_block_obstacle, judge_size
from fedbucket.protocol.errors import NotFound, TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.protocol.sums import SUM
from fedbucket.protocol.weights import layout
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

NO_USABLE_ROWS = Notice(
    "no-usable-rows",
    "This site has no usable row.",
    "None meets the inclusion criteria and has the outcome and every needed value. It still answers every round, and "
    "adds nothing to the result.",
)


class SiteFacts:
    """What rounds must know of a whole table. Each fact takes at most one pass over it, when it is first needed."""

    def __init__(self, settings: FederationSettings, rows: TableRows) -> None:
        self.rows = rows
        self._kind = sum_kind_of(settings)

    @cached_property
    def cells(self) -> list[Cell]:
        """The cells to which `min_rows` applies."""
        kind = self._kind
        summed = (kind.usable_rows(kind.table, part.training) for part in self.rows.parts())
        return list_cells(kind.table, summed, kind.list_splits())

    @cached_property
    def held_out_persons(self) -> int:
        """The number of held-out persons or, if the rows name none, of rows."""
        return count_persons(part.held_out for part in self.rows.parts())

    @cached_property
    def summary(self) -> Floats:
        """The total of the kind's `summarize_block`."""
        return np.asarray(sum(self._kind.summarize_block(part.training) for part in self.rows.parts()))


@dataclass(frozen=True)
class _PartSum:
    """Sums one part of a table, in any process. The parent's model stays bytes until the learner validates it."""

    settings: FederationSettings
    client: str
    round: int
    model: bytes
    summary: Floats
    uses_held_out: bool

    def __call__(self, part: Split) -> Floats:
        kind = sum_kind_of(self.settings)
        training = kind.mark_block(kind.mark_rows(part.training, self.client), self.summary)
        if self.uses_held_out:
            held_out = part.held_out
        else:
            held_out = part.held_out.take(slice(0))
        split = replace(part, training=training, held_out=held_out)
        return kind.learner.for_site(self.client).row_sum(self.round, layout.load(self.model), split)


class TableSums:
    """A client's `Learn` for bounded sums. The parsed rows stay in memory, or in blocks, until the file changes.

    Args:
        folder: the base of a relative data path.
        cache: the folder for data downloaded from a bucket.
        state, holdout_key, is_deployed, is_function, shares_memory: as in `SiteAccess`.
        find_source: returns the client's data in place of `client_source`.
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
        self._blocks = ClientBlocks(settings, None if is_deployed else cache or folder)
        self._settings = settings
        self._find_source = find_source or partial(client_source, folder, settings, cache)
        self._state = state
        self._given_key = holdout_key
        self._derived_keys: dict[str, bytes] = {}
        self._kept: tuple[object, SiteFacts] | None = None

    def __call__(self, assignment: Assignment, /) -> Learned:
        """Return the round's sum before noise.

        Raises:
            TaskError: the agreement names another task, the file is not a table with the agreed columns, or an
                exact sum or one of its groups would cover fewer persons than `min_rows`.
            InvalidTensorFile: the global model has other tensors than the settings imply.
        """
        settings = assignment.settings
        round_ = assignment.round
        client = self._settings.id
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
            summary = np.zeros(0)
        sums = facts.rows.map(_PartSum(settings, client, round_, assignment.model, summary, uses_held_out))
        total = next(sums)
        for each in sums:  # in the order of the blocks, so that the bytes do not depend on who summed which
            total = total + each
            assignment.saves.step_done(lambda: Checkpoint({"cached": np.zeros(1)}, {}))  # lets a job shut down
        return Learned({SUM: learner.finish_sum(round_, total) if has_blocks else total}, is_sum=True)

    def read(self, settings: FederationSettings) -> SiteFacts:
        """Return the client's rows, whatever task its agreement names; raises TaskError."""
        try:
            return self.read_located(self._find_source(), settings)
        except (NotFound, TaskError):
            self._blocks.delete(settings.name)  # a copy must not outlive a table that was removed
            raise

    def find_holdout_key(self, settings: FederationSettings) -> bytes:
        """Return the key by which a study holds out rows."""
        if settings.sha256 not in self._derived_keys:
            key = self._given_key or derive_holdout_key(settings, self._settings, self._state)
            self._derived_keys = {settings.sha256: key}
        return self._derived_keys[settings.sha256]

    def _list_notes(self, rows: TableRows, settings: FederationSettings) -> list[str]:
        """Return remarks on the rows for the client's operators. They are never sent."""
        entry = settings.declared(self._settings.id)
        trained = rows.counts.training_units
        if not any(sum_kind_of(settings).count_summed_rows(part.training) for part in rows.parts()):
            return [str(NO_USABLE_ROWS)]
        counted = divide_as_declared(settings, trained, rows.counts.held_out_units)
        if entry.fits(*counted) or settings.is_within_offer(entry.id, trained) or abs(trained - entry.examples) < 10:
            return []
        if _is_counted_differently(settings, entry.examples, trained):
            return []
        return [f"{entry.examples} examples are declared, and there are {trained} to train on; all of them are used"]

    def _apply_min_rows(self, assignment: Assignment, facts: SiteFacts) -> bool:
        """Return whether the held-out rows may be summed; raises TaskError if the training rows may not."""
        required = required_rows(self._settings, assignment.settings)
        if not required:
            return True
        for cell in facts.cells:
            if cell.is_too_small(required) and not (cell.name and assignment.began_earlier):
                raise TaskError(_describe_refusal(self._settings, cell))
        has_too_few = 0 < facts.held_out_persons < required
        if has_too_few and learner_of(assignment.settings).plan[assignment.round].held_out:
            log.warning("%s: fewer held-out rows than min_rows: they are left out of the evaluation", self._settings.id)
        return not has_too_few

    def read_located(self, path: str, settings: FederationSettings) -> SiteFacts:
        """Return the rows in the client's file, which the caller has located; raises TaskError."""
        table = learner_of(settings).study.table
        if table.holdout == "secret" and table.encoder is not None and table.encoder.reads == "image":
            return self._parse(path, settings)  # an image can change, and so its set, while the table does not
        version = (path, settings.sha256, fingerprint(Path(path)))
        if self._kept is None or self._kept[0] != version or not self._kept[1].rows.is_intact():
            self._kept = None  # frees the earlier rows first
            self._kept = version, self._parse(path, settings)
        return self._kept[1]

    def _parse(self, path: str, settings: FederationSettings) -> SiteFacts:
        """Read the file. Under privacy a few malformed lines are left out, so that no record silences the client."""
        is_tolerant = settings.guarantee is not None and not declaration_of(path).skip_malformed
        rows = self._open(skipping_malformed(path) if is_tolerant else path, settings)
        skipped = rows.counts.skipped_lines
        if is_tolerant and skipped:
            malformed = f"{count(skipped, 'malformed line')} in {path}: `fedbucket check` shows the first"
            if has_too_many_malformed(skipped, rows.counts.parsed_rows):
                raise TaskError(f"nothing is sent, because there are {malformed}")
            log.warning("%s: left out %s", self._settings.id, malformed)
        return SiteFacts(settings, rows)

    def _open(self, source: str, settings: FederationSettings) -> TableRows:
        own = self._settings
        table = learner_of(settings).study.table
        is_exact = settings.sends_exact_sums
        own_person = None
        if is_exact and own.min_rows and table.person is None:
            own_person = own.person
        plan = RowPlan(table, settings.protects_persons, is_exact, self.find_holdout_key(settings), own_person)
        columns = len(table.read_columns)
        declared = sum(entry.examples for entry in settings.client)
        is_crowded = self._shares_memory and declared * columns > limits.CROWDED_VALUES
        if find_block_obstacle(settings, own, self._is_function):
            judge_size(source, settings, own, self._is_function)
        elif is_large(source, columns, limits.SAMPLE_VALUES if is_crowded else None):
            plan = replace(plan, partition_key=derive_partition_key(settings, own, self._state, self._given_key))
            return self._blocks.open(settings.name, source, plan, self._identify_data(Path(source)), self._folder)
        self._blocks.delete(settings.name)  # of a table that has shrunk
        return MemoryRows(plan.read(source))

    def _identify_data(self, path: Path) -> object:
        """Return what changes with the data. A download is named by its objects' versions, in any job's cache."""
        if self._cache is not None and in_bucket(self._settings.data) and path.is_relative_to(self._cache):
            return path.relative_to(self._cache)
        return fingerprint(path)


def _note_negative_amounts(rows: TableRows, settings: FederationSettings) -> list[str]:
    table = settings.table
    if table is None or not table.has_log_link:
        return []
    negative = sum(int((side.values[table.target] < 0).sum()) for part in rows.parts() for side in part)
    return describe_negative_amounts(table, negative)


def _is_counted_differently(settings: FederationSettings, declared: int, trained: int) -> bool:
    """Return whether the study itself explains the gap: rows are declared with an outcome, and by a member in full."""
    if settings.table is None:
        return False
    if trained > declared:
        return settings.table.outcome is None
    return settings.study is not None and bool(settings.table.include)


def divide_as_declared(settings: FederationSettings, trained: int, held_out: int) -> tuple[int, int]:
    """Return the counts for `ClientEntry.fits`. A study of all rows may have inherited a declaration of four fifths."""
    if settings.table is None or settings.table.holds_out_rows:
        return trained, held_out
    return trained - trained // HELD_OUT, trained // HELD_OUT


def required_rows(own: ClientSettings, settings: FederationSettings) -> int:
    """Return the fewest persons that a sum may cover: 0 under differential privacy, which a refusal would break."""
    if settings.sends_exact_sums:
        return own.min_rows or 0
    return 0


def _describe_refusal(own: ClientSettings, cell: Cell) -> str:
    if cell.name:
        remedy = "merged levels or fewer columns"
    else:
        remedy = "wider inclusion criteria"
    return (
        f"{own.id} sends no exact sum over {cell}: client.toml has min_rows = {own.min_rows}. "
        f"Ask for differential privacy or {remedy}, or lower min_rows"
    )
