"""The PyTorch side of `fedbucket.personalize`: adapt a copy of a script's module to its examples."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from torch.nn import Module
from torch.utils.data import Subset

from fedbucket.comparisons.personalization.networks.adaptation import OUT_OF_TIME, adapt_module
from fedbucket.networks.pytorch.checks.faulty_examples import find_faulty_examples, warn_of_faulty_examples
from fedbucket.networks.pytorch.checks.similar_examples import warn_of_similar_examples
from fedbucket.networks.pytorch.data.script_data import to_dataset
from fedbucket.networks.pytorch.metrics.evaluation import mean_loss
from fedbucket.networks.pytorch.metrics.example_loss import with_loss_per_example
from fedbucket.networks.pytorch.metrics.held_out import require_suitable_loss
from fedbucket.networks.pytorch.user_task.module_copies import copy_module
from fedbucket.networks.pytorch.user_task.script_model import build_task, training_in_script
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice

_TRIAL_EXAMPLES = 32


def personalize_copy(
    model: Any, examples: Any, batch_size: int | None, is_overdue: Callable[[], bool], **functions: Any
) -> tuple[Module, list[Notice]]:
    """Return the result of `fedbucket.personalize`, and its warnings."""
    if not isinstance(model, Module):
        raise TaskError(
            f"personalize(): expected a trained torch.nn.Module, got {type(model).__name__}: pass "
            "client.final_model().load_into(model), or run.model()"
        )
    with torch.inference_mode(mode=False), training_in_script():
        module = copy_module(model)
        device = next((str(weight.device) for weight in module.parameters() if weight.requires_grad), None)
        if device is None:
            raise TaskError("personalize(): all weights are frozen: call requires_grad_() on the layers to adapt")
        task = build_task({"model": lambda: module, "data": lambda *_: None, **functions}, "personalize()")
        dataset = to_dataset(examples, "personalize()", task)
        try:
            notices = _adapt(task, module, dataset, batch_size, device, is_overdue)
            return module, notices + warn_of_similar_examples({"training": dataset})
        except TaskError:  # the search costs a pass over all examples, so it waits for a failure
            module.load_state_dict(model.state_dict())
            faulty = find_faulty_examples(with_loss_per_example(task, dataset), module, dataset, device, is_overdue)
            if not faulty:
                raise
        valid = Subset(dataset, sorted(set(range(len(dataset))) - set(faulty)))
        notices = _adapt(task, module, valid, batch_size, device, is_overdue)
    return module, [
        warn_of_faulty_examples(faulty, len(dataset)),
        *notices,
        *warn_of_similar_examples({"training": valid}),
    ]


def _adapt(
    task: Task, module: Module, dataset: Any, batch_size: int | None, device: str, is_overdue: Callable[[], bool]
) -> list[Notice]:
    require_suitable_loss(task, module, dataset, device)
    task = _with_batch_loss_if_possible(task, module, dataset, device)
    adaptation = adapt_module(task, module, dataset, batch_size=batch_size, device=device, is_overdue=is_overdue)
    return [OUT_OF_TIME] if adaptation.ran_out_of_time else []


def _with_batch_loss_if_possible(task: Task, module: Module, dataset: Any, device: str) -> Task:
    """Give the loss whole batches, because it may compare rows. A private study's loss may accept only one example."""
    batch_task = with_loss_per_example(replace(task, has_batch_loss=True), dataset)
    try:
        mean_loss(batch_task, module, Subset(dataset, range(len(dataset))[:_TRIAL_EXAMPLES]), device)
    except TaskError:
        return with_loss_per_example(task, dataset)
    return batch_task
