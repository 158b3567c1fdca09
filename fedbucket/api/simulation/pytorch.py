"""The steps of `fedbucket.simulate` that need PyTorch. Each imports it only when it is called."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from fedbucket.api.connect.pytorch import apply_names
from fedbucket.learners.kind import Functions
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.train import Name


def apply_names_by_site(
    data: Any, columns: Sequence[Name], classes: Sequence[Name], argument: str, **options: Any
) -> tuple[Any, list[Notice]]:
    """Return `apply_names` for an argument of `simulate`: one data set, or a dict of them."""
    notices: list[Notice] = []

    def apply(dataset: Any, call: str) -> Any:
        selected, own_notices = apply_names(dataset, columns, classes, call, **options)
        notices.extend(replace(notice, sentence=f"In {call}: {notice.sentence}") for notice in own_notices)
        return selected

    if isinstance(data, Mapping):
        return {site: apply(dataset, f"{argument}[{site!r}]") for site, dataset in data.items()}, notices
    return apply(data, argument), notices


def compare_sites(
    functions: Functions, data: Mapping[str, Any], classes: Sequence[Name], device: str = "cpu"
) -> list[Notice]:
    """Return warnings that name the sites of a rehearsal whose data differ from the others'. `data` is by site id."""
    from fedbucket.comparisons.rehearsals.odd_sites import warn_of_odd_sites

    return warn_of_odd_sites(functions, data, has_agreed_classes=bool(classes), device=device)


def choose_device(model: Any, *, is_private: bool) -> tuple[str, list[Notice]]:
    """Return the device on which a rehearsal trains a module or a builder, with a warning if that is not its own."""
    from fedbucket.networks.pytorch.devices import choose_rehearsal_device
    from fedbucket.networks.pytorch.user_task.script_model import find_script_device

    if not callable(model):  # `arrange_rehearsal` refuses it
        return "cpu", []
    return choose_rehearsal_device(find_script_device(model, "simulate()"), is_private=is_private)


def arrange_rehearsal(
    model: Any, data: Any, test: Any, sites: int | None, device: str = "cpu", **optional: Any
) -> tuple[dict[str, int], Functions]:
    """Return each site's number of examples, and the functions of a task, from the arguments of `simulate`."""
    from fedbucket.comparisons.rehearsals.examples import arrange_examples

    examples = arrange_examples(data, test, sites, model, device, **optional)
    sizes = {site: len(dataset) for site, dataset in examples.training.items()}
    return sizes, examples.list_functions(model, **optional)


def name_scores(functions: Functions, site: str, device: str = "cpu") -> list[str]:
    """Return the names of a rehearsal's own scores, from a trial at one site."""
    from fedbucket.networks.pytorch.private_score.own_scores import find_score_names

    return find_score_names(functions, site, device)


def list_example_warnings(data: Any) -> list[Notice]:
    """Return the warnings about what ε per example protects in the argument `data` of `simulate`."""
    from fedbucket.comparisons.rehearsals.overlap import warn_of_overlap

    return warn_of_overlap(data)


def check_privately(functions: Functions, settings: FederationSettings, device: str = "cpu") -> None:
    """Raise TaskError if a private study with these settings would refuse a rehearsal's model or loss."""
    from fedbucket.comparisons.rehearsals.kind import RehearsalKind

    RehearsalKind(settings, functions).check_task(device)


def skipping_repeated_warnings() -> AbstractContextManager[None]:
    """Return a context in which the rounds do not repeat that the same number of examples count as 0."""
    from fedbucket.networks.pytorch.per_example.clipped_sum import skip_repeated_warnings

    return skip_repeated_warnings()


def keeping_generators() -> AbstractContextManager[None]:
    """Return a context that allows gradients, suspends autocast and a default device, and restores the generators."""
    from fedbucket.networks.pytorch.user_task.script_model import training_in_script

    return training_in_script()
