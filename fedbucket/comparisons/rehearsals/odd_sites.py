"""Name the sites of a rehearsal whose data contradict those of most others, before any training."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeVar

import numpy as np
import torch

from fedbucket.client.privacy.input_statistics import Values
from fedbucket.learners.kind import Functions
from fedbucket.networks.pytorch.data.agreed_names import list_column_names, list_own_classes
from fedbucket.networks.pytorch.data.collation import Batch
from fedbucket.networks.pytorch.data.object_graph import replace_tensors
from fedbucket.networks.pytorch.data.structures import list_tensors
from fedbucket.networks.pytorch.preparation.input_rules import (
    Mask,
    Spreads,
    find_medians,
    find_narrow,
    measure_spreads,
    name_inputs,
)
from fedbucket.networks.pytorch.preparation.isolation import leave_no_trace
from fedbucket.networks.pytorch.preparation.label_rules import judge_labels
from fedbucket.networks.pytorch.preparation.predictions import Form, PredictionReader, Predictions
from fedbucket.networks.pytorch.preparation.sampling import is_narrow_table, join_tables, map_sample, tabulate
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task, task_of
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.scales import LIMIT
from fedbucket.wording import join_first_few

Summary = TypeVar("Summary")

_EXAMPLES = 300
_TABLE_EXAMPLES = 2000
_MAX_PEERS = 4
_MIN_CLASS_ROWS = 5
_SD_PER_MEDIAN_DISTANCE = 1.48  # of a normal distribution
_REMEDY = "Prepare the data in the same way at every site."


@dataclass(frozen=True)
class _Table:
    """A sample of one input of a site, shape (rows, columns), with each row's label if it has one."""

    values: Values
    labels: Values | None

    @cached_property
    def spreads(self) -> Spreads:
        return measure_spreads(self.values)

    @cached_property
    def typical_distance(self) -> Values:
        """Each column's spread, in a form that an outlier cannot inflate."""
        distances = np.abs(self.values - self.spreads.median)
        return _SD_PER_MEDIAN_DISTANCE * find_medians(np.where(distances > 0, distances, np.nan))


def warn_of_odd_sites(
    functions: Functions, data: Mapping[str, Any], *, has_agreed_classes: bool, device: str = "cpu"
) -> list[Notice]:
    """Return warnings on units, empty columns and labels. `data` is each site's argument of `simulate`."""
    task = task_of(functions, version="")
    datasets = {site: functions["data"](site, "train") for site in data}
    names = list_column_names(next(iter(data.values())))
    findings: list[str] = []
    with leave_no_trace(task, datasets):
        form = _find_form(task, next(iter(datasets.values())), device)
        samples = {site: _read_tables(task, dataset, form) for site, dataset in datasets.items()}
        for position in sorted(set.intersection(*map(set, samples.values()))):
            tables = {site: sample[position] for site, sample in samples.items()}
            if len({table.values.shape[1] for table in tables.values()}) == 1:
                findings += _compare_tables(tables, names.get(position, []))
    if not has_agreed_classes:
        classes = {site: own for site, dataset in data.items() for own in list_own_classes(dataset)}
        if odd := _find_odd(classes, lambda own, other: own != other):
            findings.append(f"The data set's classes {_name_sites(odd, classes)}, and so may the labels' meanings.")
    return [Notice("prepared-differently", finding, remedy=_REMEDY) for finding in dict.fromkeys(findings)]


@restores_loss
def _find_form(task: Task, dataset: Any, device: str) -> Form | None:
    """Return how the targets relate to the outputs. The model sees no real value before the checks for state."""
    reader = PredictionReader(task, task.model(seed=0), device)

    def read_zeros(batch: Batch) -> Predictions | None:
        inputs, targets = replace_tensors(torch.zeros_like, (batch.inputs, batch.targets))
        return reader(Batch(inputs, targets, batch.rows))

    next(map_sample(task, dataset, 1, read_zeros), None)
    return reader.form


def _read_tables(task: Task, dataset: Any, form: Form | None) -> dict[int, _Table]:
    """Return a sample of each input, by its position. Codes have no unit, and are left out."""
    codes: set[int] = set()

    def read(batch: Batch) -> tuple[list[Values], list[Values], int]:
        tensors = enumerate(list_tensors(batch.inputs))
        codes.update(position for position, tensor in tensors if tensor.dtype in (torch.int32, torch.int64))
        return tabulate(batch.inputs, batch.rows), tabulate(batch.targets, batch.rows), batch.rows

    size = _TABLE_EXAMPLES if is_narrow_table(task, dataset) else _EXAMPLES
    batches = list(map_sample(task, dataset, size, read))
    if not batches:
        return {}
    inputs, targets, rows = zip(*batches, strict=True)
    target_tables = join_tables(targets)
    labels = None
    if [table.shape for table in target_tables] == [(sum(rows), 1)]:
        column = target_tables[0][:, 0]
        is_binary = np.isin(column[column >= 0], (0, 1)).all()
        if form == "indices" or (form == "outcomes" and is_binary):
            labels = column
    tables = {}
    for position, values in enumerate(join_tables(inputs)):
        if position not in codes and values.size:
            tables[position] = _Table(values, labels if len(values) == sum(rows) else None)
    return tables


def _compare_tables(tables: Mapping[str, _Table], names: list[str]) -> Iterator[str]:
    for site, table in tables.items():
        is_empty = np.asarray(np.isnan(table.values).all(axis=0))
        if is_empty.any():
            yield f"At {site}, all values are missing (NaN) in {name_inputs(is_empty, names)}."
    if odd := _find_odd(tables, _differ_in_scale):
        columns = name_inputs(np.any(list(odd.values()), axis=0), names)
        yield f"The values of {columns} {_name_sites(odd, tables)} in scale, as with other units or another order."
    elif odd := _find_odd(tables, lambda own, other: _contradicts(own, other) or _contradicts(other, own)):
        causes = "renumbered classes, a reversed outcome or another order of columns"
        yield f"The labels of similar examples {_name_sites(odd, tables)}, as with {causes}."


def _find_odd(summaries: Mapping[str, Summary], differ: Callable[[Summary, Summary], Any]) -> dict[str, Mask]:
    """Return the sites that differ from most of their peers. `differ` answers once, or for each column."""
    odd = {}
    for site, own in summaries.items():
        peers = [summary for name, summary in summaries.items() if name != site][:_MAX_PEERS]
        votes = np.sum([differ(own, peer) for peer in peers], axis=0)
        is_odd = 2 * votes > len(peers)
        if is_odd.any():
            odd[site] = is_odd
    return odd


def _name_sites(odd: Mapping[str, Any], sites: Mapping[str, Any]) -> str:
    if len(odd) == len(sites):  # there is no majority
        return f"differ between {join_first_few(list(odd))}"
    return f"differ between {join_first_few(list(odd))} and the other sites"


def _differ_in_scale(first: _Table, second: _Table) -> Mask:
    """Return the columns in which one site's spread is tiny beside the other's, or the two lie far apart."""
    one = first.spreads
    other = second.spreads
    both_vary = one.varies & other.varies
    is_weak = one.is_sparse | other.is_sparse
    is_narrow = find_narrow(one, second.typical_distance, both_vary, is_weak) | find_narrow(
        other, first.typical_distance, both_vary, is_weak
    )
    is_far = np.abs(one.median - other.median) > LIMIT * np.maximum(one.spread, other.spread)
    return is_narrow | (is_far & both_vary & ~is_weak)


def _contradicts(own: _Table, other: _Table) -> bool:
    """Return whether a site's labels contradict the nearest of the other site's class means."""
    if own.labels is None or other.labels is None:
        return False
    classes, sizes = np.unique(other.labels, return_counts=True)
    classes = classes[(sizes >= _MIN_CLASS_ROWS) & (classes >= 0)]
    is_shared = np.isin(own.labels, classes)
    if len(classes) < 2 or not is_shared.any():
        return False

    def standardise(values: Values) -> Values:
        scaled = (values - other.spreads.median) / other.spreads.spread
        return np.where(np.isfinite(scaled), scaled, 0).clip(-LIMIT, LIMIT)

    reference = standardise(other.values)
    means = np.stack([reference[other.labels == label].mean(axis=0) for label in classes])
    scores = standardise(own.values[is_shared]) @ means.T - np.square(means).sum(axis=1) / 2
    labels = np.searchsorted(classes, own.labels[is_shared]).astype(np.float64)
    return bool(judge_labels(Predictions.of(scores, labels, len(labels)), first_scores=None).suspects)
