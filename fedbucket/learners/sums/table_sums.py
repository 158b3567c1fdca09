"""A client's side of a table model that is fitted from bounded sums: it reads its file and sums over the rows."""

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from fedbucket.client.assignment import Assignment
from fedbucket.client.data import client_source
from fedbucket.client.holdout_key import derive_holdout_key
from fedbucket.client.update import Learned
from fedbucket.exchange.errors import TaskError
from fedbucket.exchange.notices import Notice
from fedbucket.exchange.settings import Agreement, ClientSettings, FederationSettings
from fedbucket.exchange.stores import Store
from fedbucket.exchange.sums import SUM
from fedbucket.exchange.weights import layout
from fedbucket.learners.built_in import BUILT_IN, task_mismatch
from fedbucket.learners.sums.min_rows import Cell, count_persons, list_cells
from fedbucket.learners.sums.plans import learner_of, sum_kind_of
from fedbucket.tables.columns import Split, read_split
from fedbucket.tables.holdout import HELD_OUT
from fedbucket.tables.sources import declaration_of, fingerprint
from fedbucket.tables.verdict import has_too_many_malformed, skipping_malformed
from fedbucket.wording import count

log = logging.getLogger(__name__)

NO_USABLE_ROWS = Notice(
    "no-usable-rows",
    "This site has no usable row.",
    "None meets the inclusion criteria and has the outcome and every needed value. It still answers every round, and "
    "adds nothing to the result.",
)


class TableSums:
    """A client's `Learn` for bounded sums. The parsed rows stay in memory until the file changes.

    Args:
        folder: the base of a relative data path.
        cache: the folder for data downloaded from a bucket.
        state, holdout_key: as in `SiteAccess`.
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
    ) -> None:
        self._settings = settings
        self._find_source = find_source or partial(client_source, folder, settings, cache)
        self._state = state
        self._given_key = holdout_key
        self._derived_keys: dict[str, bytes] = {}
        self._kept: tuple[object, Split] | None = None

    def __call__(self, assignment: Assignment, /) -> Learned:
        """Return the round's sum before noise.

        Raises:
            TaskError: the agreement names another task, the file is not a table with the agreed columns, or an
                exact sum or one of its groups would cover fewer persons than `min_rows`.
            InvalidTensorFile: the global model has other tensors than the settings imply.
        """
        learner = learner_of(assignment.settings).for_site(self._settings.id)
        split = self.split(assignment.agreement, assignment.settings)
        self._refuse_small_cells(assignment, split)
        if 0 < count_persons(split.held_out) < required_rows(self._settings, assignment.settings):
            if learner.plan[assignment.round].held_out:
                log.warning(
                    "%s: fewer held-out rows than min_rows: they are left out of the evaluation", self._settings.id
                )
            split = replace(split, held_out=split.held_out.take(slice(0)))
        if assignment.round == 0:
            for note in self.notes(split, assignment.settings):
                log.warning("%s: %s", self._settings.id, note)
        split = replace(split, training=sum_kind_of(assignment.settings).mark_rows(split.training, self._settings.id))
        return Learned({SUM: learner.row_sum(assignment.round, layout.load(assignment.model), split)}, is_sum=True)

    def split(self, agreement: Agreement, settings: FederationSettings) -> Split:
        """Return the client's rows; raises TaskError."""
        if agreement.task not in BUILT_IN:
            raise task_mismatch(settings, f"task = {agreement.task!r}")
        return self.read(settings)

    def read(self, settings: FederationSettings) -> Split:
        """Return the client's rows, whatever task its agreement names; raises TaskError."""
        return self.read_located(self._find_source(), settings)

    def find_holdout_key(self, settings: FederationSettings) -> bytes:
        """Return the key by which a study holds out rows."""
        if settings.sha256 not in self._derived_keys:
            key = self._given_key or derive_holdout_key(settings, self._settings, self._state)
            self._derived_keys = {settings.sha256: key}
        return self._derived_keys[settings.sha256]

    def notes(self, split: Split, settings: FederationSettings) -> list[str]:
        """Return remarks on the rows for the client's operators. They are never sent."""
        entry, trained = settings.declared(self._settings.id), round(float(split.training.weights.sum()))
        if not sum_kind_of(settings).count_summed_rows(split.training):
            return [str(NO_USABLE_ROWS)]
        counted = divide_as_declared(settings, trained, round(float(split.held_out.weights.sum())))
        if entry.fits(*counted) or settings.is_within_offer(entry.id, trained) or abs(trained - entry.examples) < 10:
            return []
        if _is_counted_differently(settings, entry.examples, trained):
            return []
        return [f"{entry.examples} examples are declared, and there are {trained} to train on; all of them are used"]

    def _refuse_small_cells(self, assignment: Assignment, split: Split) -> None:
        if not (required := required_rows(self._settings, assignment.settings)):
            return
        for cell in _list_cells(assignment.settings, split):
            if cell.is_too_small(required) and not (cell.name and assignment.began_earlier):
                raise TaskError(_describe_refusal(self._settings, cell))

    def read_located(self, path: str, settings: FederationSettings) -> Split:
        """Return the rows in the client's file, which the caller has located; raises TaskError."""
        table = learner_of(settings).study.table
        if table.holdout == "secret" and table.encoder is not None and table.encoder.reads == "image":
            return self._parse(path, settings)  # an image can change, and so its set, while the table does not
        version = (path, settings.sha256, fingerprint(Path(path)))
        if self._kept is None or self._kept[0] != version:
            self._kept = None  # frees the earlier rows first
            self._kept = version, self._parse(path, settings)
        return self._kept[1]

    def _parse(self, path: str, settings: FederationSettings) -> Split:
        """Read the file. Under privacy a few malformed lines are left out, so that no record silences the client."""
        table = learner_of(settings).study.table
        is_tolerant = settings.guarantee is not None and not declaration_of(path).skip_malformed
        source = skipping_malformed(path) if is_tolerant else path
        counts_own_persons = settings.sends_exact_sums and self._settings.min_rows and table.person is None
        split = read_split(
            source,
            table,
            settings.protects_persons,
            with_persons=settings.sends_exact_sums,
            holdout_key=self.find_holdout_key(settings),
            own_person=self._settings.person if counts_own_persons else None,
        )
        if is_tolerant and split.skipped_lines:
            malformed = f"{count(split.skipped_lines, 'malformed line')} in {path}: `fedbucket check` shows the first"
            if has_too_many_malformed(split.skipped_lines, split.parsed_rows):
                raise TaskError(f"nothing is sent, because there are {malformed}")
            log.warning("%s: left out %s", self._settings.id, malformed)
        return split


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
    return (own.min_rows or 0) if settings.sends_exact_sums else 0


def describe_too_few_rows(own: ClientSettings, settings: FederationSettings, split: Split) -> str | None:
    """Return why the client sends no sum over its training rows; None if it does, or has no rows to disclose."""
    if not (required := required_rows(own, settings)):
        return None
    small = [cell for cell in _list_cells(settings, split) if cell.is_too_small(required)]
    return _describe_refusal(own, small[0]) if small else None


def _list_cells(settings: FederationSettings, split: Split) -> list[Cell]:
    kind = sum_kind_of(settings)
    return list_cells(kind.table, kind.usable_rows(kind.table, split.training), kind.list_splits())


def _describe_refusal(own: ClientSettings, cell: Cell) -> str:
    remedy = "merged levels or fewer columns" if cell.name else "wider inclusion criteria"
    return (
        f"{own.id} sends no exact sum over {cell}: client.toml has min_rows = {own.min_rows}. "
        f"Ask for differential privacy or {remedy}, or lower min_rows"
    )
