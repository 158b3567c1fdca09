"""Turn the arguments of `fedbucket.simulate` into each site's examples, and into a task's functions."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from numbers import Integral
from typing import Any

import torch
from torch.utils.data import ConcatDataset, Subset

from fedbucket.networks.pytorch.data.script_data import to_dataset
from fedbucket.networks.pytorch.private_score.own_scores import join_scores
from fedbucket.networks.pytorch.private_score.site_scorer import SCORED_SPLIT
from fedbucket.networks.pytorch.user_task.script_model import make_builder
from fedbucket.networks.pytorch.user_task.task import Task, task_of
from fedbucket.protocol.errors import RequestError
from fedbucket.wording import join_first_few, make_id

_EXPECTED_SITES = 'expected a dict with one data set per site, such as {"north": north, "south": south}'


@dataclass(frozen=True)
class SiteExamples:
    """The data sets of a rehearsal. `training` and `held_out` are by site, and `test` may be None."""

    training: Mapping[str, Any]
    held_out: Mapping[str, Any]
    test: Any

    def read(self, source: str, split: str) -> Any:
        """Serve as a task's data(). A site's source is its id."""
        if split == "test":
            return self.test
        if split == SCORED_SPLIT and not self.held_out:
            return self._share_test_set(source)
        by_site = self.training if split == "train" else self.held_out
        return by_site.get(source)

    def _share_test_set(self, site: str) -> Any:
        """Return a site's random part of the common test set, with at most as many examples as it trains on."""
        owners = [name for name, dataset in self.training.items() for _ in range(len(dataset))]
        generator = torch.Generator().manual_seed(0)  # the same in every round
        slots = torch.randperm(len(owners), generator=generator).tolist()
        indices = torch.randperm(len(self.test), generator=generator).tolist()
        return Subset(self.test, [index for slot, index in zip(slots, indices, strict=False) if owners[slot] == site])

    def list_functions(self, model: Any, scores: Any = None, **optional: Any) -> dict[str, Callable[..., Any]]:
        """Return the functions of a task that trains a copy of `model` on these examples."""
        optional["scores"] = join_scores(scores)
        given = {name: function for name, function in optional.items() if function is not None}
        for name, function in given.items():
            if not callable(function):
                raise RequestError(name, f"expected a function, got {type(function).__name__}")
        return {"model": make_builder(model, must_copy=True), "data": self.read, **given}


def arrange_examples(
    data: Any, test: Any, sites: int | None, model: Any = None, device: str = "cpu", **optional: Any
) -> SiteExamples:
    """Return the data sets by site; raises RequestError or TaskError for an argument of another form."""
    if isinstance(data, Mapping) and sites is not None:
        raise RequestError("sites", "divides one data set, but `data` already has one per site: leave it out")
    _require_same_column_order(data, test)
    no_examples = SiteExamples(training={}, held_out={}, test=None)
    task = None
    if model is not None:
        task = replace(task_of(no_examples.list_functions(model, **optional), version=""), device=device)
    if sites is not None:
        training = _divide(to_dataset(data, "data", task), sites)
    elif isinstance(data, Mapping) and data:
        training = _read_by_site(data, "data", task)
    else:
        raise RequestError("data", f"{_EXPECTED_SITES}. To divide one data set at random, add sites=3")

    if test is None:
        return SiteExamples(training, held_out={}, test=None)
    if not isinstance(test, Mapping):
        return SiteExamples(training, held_out={}, test=to_dataset(test, "test", task))
    held_out = _read_by_site(test, "test", task)
    if held_out.keys() != training.keys():
        raise RequestError("test", f"expected one data set, or one for each of {join_first_few(list(training))}")
    return SiteExamples(training, held_out, test=ConcatDataset(held_out.values()))


def _require_same_column_order(data: Any, test: Any) -> None:
    """Raise RequestError if a column has different positions in two data frames, which are read by position."""
    positions: dict[tuple[Any, ...], int] = {}
    for argument, value in {"data": data, "test": test}.items():
        datasets = value.values() if isinstance(value, Mapping) else [value]
        for dataset in datasets:
            for (*part, name), position in _locate_columns(dataset).items():
                if positions.setdefault((*part, name), position) != position:
                    problem = f"expected the columns in one order in all data frames, but {name!r} moves"
                    raise RequestError(argument, f"{problem}: select them with frame[columns]")


def _locate_columns(value: Any, path: tuple[Any, ...] = ()) -> dict[tuple[Any, ...], int]:
    """Return each column's position, by its frame's place in a tuple (inputs, targets) and its name."""
    if not isinstance(value, tuple | Mapping):
        names = getattr(value, "columns", ()) if path else ()
        return {(*path, name): position for position, name in enumerate(names)}
    positions: dict[tuple[Any, ...], int] = {}
    for key, part in value.items() if isinstance(value, Mapping) else enumerate(value):
        positions |= _locate_columns(part, (*path, key))
    return positions


def _read_by_site(datasets: Mapping[Any, Any], argument: str, task: Task | None) -> dict[str, Any]:
    by_site = {}
    for name, dataset in datasets.items():
        site = make_id(str(name))
        if not site or site in by_site:
            raise RequestError(
                argument, f"expected names that differ in their Latin letters or digits: rename {name!r}"
            )
        by_site[site] = to_dataset(dataset, f"{argument}[{name!r}]", task)
    return by_site


def _divide(dataset: Any, sites: int) -> dict[str, Any]:
    if not isinstance(sites, Integral) or not 2 <= sites <= len(dataset):
        raise RequestError("sites", f"expected a number from 2 to {len(dataset)}, that of the examples, got {sites!r}")
    order = torch.randperm(len(dataset), generator=torch.Generator().manual_seed(0))  # the same in every rehearsal
    digits = len(str(sites))
    parts = enumerate(order.tensor_split(int(sites)), start=1)
    return {f"site-{number:0{digits}}": Subset(dataset, part.tolist()) for number, part in parts}
