"""Measure a global model on the examples that a site's script holds out."""

from collections.abc import Sized
from typing import Any, cast

from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset, Subset

from fedbucket.learners.results.scores import (
    CONSTANT_LOSS,
    NO_LOWER_LOSS,
    ONLY_MEANS,
    PIXEL_ACCURACY,
    predicts_only_means,
)
from fedbucket.networks.pytorch.data.layouts import list_layouts
from fedbucket.networks.pytorch.metrics.constant import fit_constant
from fedbucket.networks.pytorch.metrics.evaluation import run_batches
from fedbucket.networks.pytorch.metrics.example_loss import with_loss_per_example
from fedbucket.networks.pytorch.metrics.masks import predicts_masks
from fedbucket.networks.pytorch.metrics.measures import compute_measures, total_batches, warn_of_event_count
from fedbucket.networks.pytorch.metrics.omissions import collect_omissions
from fedbucket.networks.pytorch.model_weights.weights import add_tied_names, load_into
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics

_MIN_EXAMPLES = 30
_NO_LOSS = Notice(
    "withheld",
    "The loss is not finite.",
    remedy="Look for NaN in the held-out examples, and drop those without a label.",
)
_ZERO_LOSS = Notice(
    "withheld",
    "The loss is withheld, because it is 0 for a constant prediction too.",
    remedy="Check that the loss suits the model. Cross entropy is always 0 for one output.",
)
_TOO_FEW = Notice(
    "data-remark",
    f"The model does not beat a constant, but fewer than {_MIN_EXAMPLES} held-out examples are too few to judge that.",
    "The constant is fitted to those examples.",
)


def measure_held_out(
    task: Task, model: bytes, held_out: Dataset[Any], device: str, *, is_shared: bool = False
) -> tuple[Metrics, list[Notice]]:
    """Return the measures of the global model in the weight file `model`, and the warnings that follow from them."""
    with keep_generators():
        task = with_loss_per_example(task, held_out)
        module = task.model(seed=0)  # a new module, which cannot carry these examples into training
        load_into(module, add_tied_names(module, model))
        require_suitable_loss(task, module, held_out, device)
    measures, notices = measure_module(task, module, held_out, device)
    if is_shared and "accuracy" in measures:
        with keep_generators():
            if predicts_masks(task, module, held_out, device):
                measures[PIXEL_ACCURACY] = measures["accuracy"]
    return measures, notices


def require_suitable_loss(task: Task, module: Module, held_out: Dataset[Any], device: str) -> None:
    """Raise TaskError if the default loss would give a meaningless number. Only shapes and dtypes decide."""
    if task.has_own_loss:
        return
    is_unsuitable = False
    for index, _ in list_layouts(task, held_out):
        try:
            ((batch, output),) = run_batches(task, module, Subset(held_out, [index]), device)
        except TaskError:  # the measuring itself reports this example
            continue
        if not isinstance(output, Tensor) or not isinstance(batch.targets, Tensor):
            return
        has_one_output = output.ndim < 2 or output.shape[1] == 1
        is_unsuitable = has_one_output or batch.targets.is_floating_point()
        if not is_unsuitable:
            return
    if is_unsuitable:
        raise TaskError(
            "loss: is missing. The default, cross entropy, measures only a model with one output per class and integer "
            "targets. Pass the loss that the model is trained with"
        )


def measure_module(task: Task, module: Module, held_out: Dataset[Any], device: str) -> tuple[Metrics, list[Notice]]:
    """Return a module's measures and warnings. The task must come from `with_loss_per_example`."""
    with keep_generators(), collect_omissions() as omissions:
        totals = total_batches(task, module, held_out, device)
        constant = fit_constant(task, module, held_out, device)
        constant_measures = (
            compute_measures(total_batches(task, module, held_out, device, constant)) if constant else {}
        )

    measures = compute_measures(totals)
    if "loss" in constant_measures:
        measures[CONSTANT_LOSS] = constant_measures["loss"]
    notices = warn_of_event_count(totals) + omissions
    if "loss" not in measures:
        notices.append(_NO_LOSS)
    elif measures["loss"] == 0 and measures.get(CONSTANT_LOSS) == 0:
        del measures["loss"], measures[CONSTANT_LOSS]
        notices.append(_ZERO_LOSS)
    elif CONSTANT_LOSS in measures and measures["loss"] >= measures[CONSTANT_LOSS]:
        is_too_small = len(cast(Sized, held_out)) < _MIN_EXAMPLES
        notices.append(_TOO_FEW if is_too_small else Notice("no-better-than-constant", NO_LOWER_LOSS))
    elif predicts_only_means(measures, constant_measures) and len(cast(Sized, held_out)) >= _MIN_EXAMPLES:
        notices.append(ONLY_MEANS)
    return measures, notices
