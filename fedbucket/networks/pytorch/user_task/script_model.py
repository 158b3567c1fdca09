"""Wrap the PyTorch objects of a user's own script as a `Task`, so that they are checked and trained like any task.

This is the PyTorch side of `new_from_model()`, `round.train()` and `load_into()`.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch.nn import Module

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.update import Learned
from fedbucket.learners.results.scores import drop_label_metrics
from fedbucket.networks.pytorch.checks.input_checks import has_large_rows, loads_without_own_code, note_large_targets
from fedbucket.networks.pytorch.checks.preflight import check_task
from fedbucket.networks.pytorch.data.script_data import measure_output_widths, to_dataset
from fedbucket.networks.pytorch.devices import find_module_device
from fedbucket.networks.pytorch.local_epochs.target_scale import OutputLayer
from fedbucket.networks.pytorch.metrics.example_loss import with_loss_per_example
from fedbucket.networks.pytorch.metrics.held_out import measure_held_out
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.model_weights.pretrained_layers import list_drawn_embeddings
from fedbucket.networks.pytorch.model_weights.weights import add_tied_names, find_ties, load_into
from fedbucket.networks.pytorch.preparation.model_comparison import ModelComparison
from fedbucket.networks.pytorch.private_score.own_scores import join_scores
from fedbucket.networks.pytorch.private_score.site_scorer import SCORED_SPLIT
from fedbucket.networks.pytorch.scaling.layers import find_added_layers
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.networks.pytorch.standardize import ColumnScales
from fedbucket.networks.pytorch.torch_internals import forget_compiled_code
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.keras_models import has_keras_layers
from fedbucket.networks.pytorch.user_task.loss_probe import takes_class_labels
from fedbucket.networks.pytorch.user_task.module_copies import UnsharedBuilder, copy_module
from fedbucket.networks.pytorch.user_task.script_modes import suspend_script_modes
from fedbucket.networks.pytorch.user_task.task import Task, task_of
from fedbucket.networks.tasks.input_scale import LARGE_INPUTS
from fedbucket.protocol.added_scaling import list_input_layers
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)

_FALLBACK_SD = 0.02  # the standard deviation, as in GPT-2, for a weight whose layer has no known initialisation


@dataclass(frozen=True)
class InitialModel:
    """Global model 0 of a script's model, with the tensor names for the settings `train.untrained` and `train.tied`.

    Attributes:
        untrained: the floating-point tensors in `content` that have no gradient.
        tied: maps each alias of a trained, tied weight to the weight's first name.
    """

    content: bytes
    untrained: list[str]
    tied: dict[str, str]


@suspend_script_modes()
def build_initial_model(model: Any, settings: FederationSettings, loss: Any = None) -> InitialModel:
    """Build global model 0 as for a task: without the frozen base, and with batch normalisation converted under DP."""
    task = _build_task_without_data(model, "new_from_model()", loss)
    if isinstance(model, Module):  # the task copies it to the CPU, but the loss may hold tensors on its device
        task = replace(task, device=find_module_device(model))
    with keep_generators():
        is_module = isinstance(model, Module)
        content = initial_model(
            task,
            settings,
            publishes_spare_heads=is_module,
            knows_loss=loss is not None,
            fresh_embeddings=list_drawn_embeddings(model) if is_module else (),
        )
        module = task.model(seed=0)
    trained = {name for name, weight in module.named_parameters(remove_duplicate=False) if weight.requires_grad}
    floating = {tensor.name for tensor in layout.layout_of(content).floating}
    trained_ties = {name: first_name for name, first_name in find_ties(module).items() if name in trained}
    return InitialModel(content, sorted(floating - trained), trained_ties)


@contextmanager
def training_in_script() -> Iterator[None]:
    """Allow gradients within the block, suspend the script's modes, and leave its random generators as they were."""
    with keep_generators(), torch.enable_grad(), suspend_script_modes():
        yield


@suspend_script_modes()
def find_script_device(model: Any, call: str) -> str:
    """Return the device of a module, or of the one that a function builds."""
    if not isinstance(model, Module):
        with keep_generators():
            model = build_task({"model": model, "data": lambda *_: None}, call).model(seed=0)
    return find_module_device(model)


@suspend_script_modes()
def count_script_classes(model: Any, loss: Any) -> int | None:
    """Return a lower bound on the classes of a module or of its builder; None unless it predicts one of several."""
    if not isinstance(model, Module):
        with keep_generators():
            model = _build_task_without_data(model, "new_from_model()").model(seed=0)
    # The order of the layers does not show which is the last, so the narrowest one counts, except an adapter's half.
    layers = [layer for name, layer in model.named_modules() if "lora_A" not in name.split(".")]
    widths = sorted({len(layer.weight) for layer in layers if isinstance(layer, OutputLayer)})
    if loss is None:  # a Hugging Face model chooses its own loss
        is_classifier = getattr(getattr(model, "config", None), "problem_type", None) == "single_label_classification"
    else:
        task = _build_task_without_data(Module, "new_from_model()", loss)
        outputs = (torch.zeros(2, width, device=find_module_device(model)) for width in widths)
        with keep_generators():
            is_classifier = any(takes_class_labels(task, output, torch.int64) for output in outputs)
    return widths[0] if is_classifier and widths else None


@suspend_script_modes()
def measure_script_widths(model: Any, collate: Any, call: str, arrays: tuple[Any, ...]) -> set[int]:
    """Return `measure_output_widths` of a module, or of a function that builds one."""
    functions = {"model": make_builder(model), "data": lambda *_: None, "collate": collate}
    task = build_task({**functions, "loss": lambda *_: torch.zeros(())}, call)
    device = find_module_device(model) if isinstance(model, Module) else None
    return measure_output_widths(replace(task, device=device), arrays, call)


@suspend_script_modes()
def load_global_model(model: Any, content: bytes) -> Module:
    """Load a global model's weights into `model`, and return the module. If `model` is a function, call it first."""
    if not isinstance(model, Module):
        task = build_task({"model": model, "data": lambda *_: None}, "load_into()")
        with keep_generators():
            module = task.model(seed=0)
    elif has_keras_layers(model) and not _has_all_weight_names(model, content):
        raise TaskError(
            "load_into(): this Keras model has other weight names than the global model. Keras numbers the layers of "
            "each new model, so pass the function that builds it: model = global_model.load_into(build_model)"
        )
    else:
        module = model
    earlier_scaling = find_added_layers(module).keys()
    load_into(module, add_tied_names(module, content))
    if module is model and find_added_layers(module).keys() != earlier_scaling:
        forget_compiled_code()
    return module


def _has_all_weight_names(module: Module, content: bytes) -> bool:
    """Return whether `module` has a tensor for every name in the weight file `content`."""
    global_names = set(layout.load(content))
    return global_names.issubset(module.state_dict())


class ScriptModel:
    """A script's model as it was when fedbucket first saw it. Training never changes the script's own module.

    Args:
        model: a module, or a function that builds one.
        normals, uniforms: the sources of random numbers for differential privacy.
        may_hold_global_weights: whether the script may have loaded the parent's weights into the module. If so, the
            copy gets new random weights. The trainer runs this copy on synthetic rows to choose how to compute
            per-example gradients, and the parent must not be able to influence that choice.
        has_local_epochs: whether the study trains in batches, without noise.
        comparison: compares the examples with the global model in a few rounds.
    """

    def __init__(
        self,
        model: Any,
        normals: NoiseSource,
        uniforms: NoiseSource,
        *,
        may_hold_global_weights: bool,
        has_local_epochs: bool = False,
        comparison: ModelComparison | None = None,
    ) -> None:
        self._comparison = comparison
        self.original = model
        self._build = make_builder(model, reinitialise=may_hold_global_weights)
        self._has_local_epochs = has_local_epochs
        self._normals = normals
        self._uniforms = uniforms
        self._dataset: Any = None
        self._held_out: Any = None
        self._training: LocalTraining | None = None
        self._checked_arguments: tuple[object, ...] = ()
        self._logged_notes: set[str] = set()

    @suspend_script_modes()
    def train(
        self, assignment: Assignment, dataset: Any, loss: Any, collate: Any, held_out: Any = None, scores: Any = None
    ) -> Learned:
        """Train the assignment's global model on `dataset`, and return the update; raises as `LocalTraining` does."""
        assert assignment.client is not None, "a round names its client"
        task = replace(self.make_task("round.train()", loss=loss, collate=collate), device=assignment.client.device)
        self._dataset = to_dataset(dataset, "round.train()", task)
        self._held_out = None
        if assignment.settings.metrics.private_score and held_out is not None:
            self._held_out = to_dataset(held_out, "held_out", task, may_be_empty=True)
        client = assignment.client.model_copy(update={"data": ""})  # the script has read the data
        arguments = (client, loss, collate, scores)
        with training_in_script():
            if self._training is None or arguments != self._checked_arguments:
                self._training = self._prepare_training(client, assignment, loss, collate, scores)
                self._checked_arguments = arguments
            # No digest identifies a script's code, so a checkpoint could not be resumed safely.
            return self._training(replace(assignment, checkpointer=NO_CHECKPOINTS))

    @suspend_script_modes()
    def measure(
        self, content: bytes, held_out: Any, loss: Any, collate: Any, device: str
    ) -> tuple[Metrics, list[Notice]]:
        """Return the measures of the global model in `content`, and any warnings; raises TaskError."""
        task = self.make_task("held_out", loss=loss, collate=collate)
        examples = to_dataset(held_out, "held_out", replace(task, device=device))
        measures, notices = measure_held_out(task, content, examples, device, is_shared=True)
        return drop_label_metrics(measures), notices

    @cached_property
    def device(self) -> str:
        """The device of the script's own model."""
        return find_script_device(self.original, "round.train()")

    def make_task(self, name: str, **functions: Any) -> Task:
        """Return the task of this model and of `functions`. Its error messages start with `name`."""
        task = build_task({"model": self._build, "data": self._read_split, **functions}, name)
        return replace(task, has_batch_loss=self._has_local_epochs)

    def _prepare_training(
        self, client: ClientSettings, assignment: Assignment, loss: Any, collate: Any, scores: Any
    ) -> LocalTraining:
        """Run the preflight checks that a deployed client runs for a task, and return its trainer."""
        settings = assignment.settings
        task = self.make_task("round.train()", loss=loss, collate=collate, scores=join_scores(scores))
        dataset = task.data(client.data, "train")
        assert dataset is not None, "train() has stored the script's data set"
        notes = check_task(task, dataset, settings, client.device)
        is_unscaled = settings.protects_examples and not list_input_layers(layout.layout_of(assignment.model).tensors)
        if is_unscaled and loads_without_own_code(task, self._dataset) and has_large_rows(task, self._dataset):
            notes.append(f"{LARGE_INPUTS}. Ignore this if the model's own code scales them")
        notes += note_large_targets(task, dataset, settings)
        roster_entry = settings.declared(client.id)
        example_count = len(self._dataset)
        if example_count < roster_entry.examples and not roster_entry.fits(example_count):  # `fits` allows a small gap
            notes.append(f"{roster_entry.examples} examples are declared, but there are only {example_count}")
        if example_count > roster_entry.examples and not settings.uses_dp:
            notes.append(f"only the first {roster_entry.examples} of {example_count} examples are used, as declared")
        if scores is not None and not settings.metrics.private_score:
            notes.append("scores= is not used, because the study does not have private_score")
        for note in notes:
            if note not in self._logged_notes:
                log.warning("%s", Notice("data-doubt", f"{client.id}: {note}").line)
                self._logged_notes.add(note)
        if not settings.uses_dp:
            task = with_loss_per_example(task, dataset)
        unused_folder = Path()  # the task and its data are already in memory
        return LocalTraining(
            client, unused_folder, self._normals, self._uniforms, load=lambda *_: task, comparison=self._comparison
        )

    def _read_split(self, source: str, split: str) -> Any:
        return {"train": self._dataset, SCORED_SPLIT: self._held_out}.get(split)


def build_task(functions: dict[str, Any], name: str) -> Task:
    """Build a task from those `functions` that are not None. Its error messages start with `name`."""
    defined_functions = {role: function for role, function in functions.items() if function is not None}
    build = functions["model"]
    template = build.template if isinstance(build, _Copier) else None
    return replace(task_of(defined_functions, version=""), path=Path(name), template=template)


def _build_task_without_data(model: Any, name: str, loss: Any = None) -> Task:
    return build_task({"model": make_builder(model), "data": lambda *_: None, "loss": loss}, name)


@suspend_script_modes()
def make_builder(model: Any, *, reinitialise: bool = False, must_copy: bool = False) -> Callable[[], Any]:
    """Return a function that builds the model without the user's own trained tensors. See `UnsharedBuilder`."""
    if has_keras_layers(model):
        raise TaskError("a copy of a Keras model can rename its weights: pass the function that builds it instead")
    if not callable(model):
        raise TaskError(f"model: expected a torch.nn.Module or a function that builds one, got {type(model).__name__}")
    if not isinstance(model, Module):
        return UnsharedBuilder(model, must_copy=must_copy)
    snapshot = copy_module(model).cpu()
    if reinitialise:
        _reinitialise(snapshot)
    return _Copier(snapshot)


@dataclass(frozen=True, eq=False)
class _Copier:
    """Builds a model by copying a module."""

    template: Module

    def __call__(self) -> Module:
        return copy_module(self.template)


def _reinitialise(module: Module) -> None:
    """Give the trained weights seeded random values, by their layer's own rule where PyTorch defines one."""
    layer: Any  # `Module` does not declare `reset_parameters`
    with keep_generators(), torch.no_grad():
        torch.default_generator.manual_seed(0)
        for weight in module.parameters():
            if weight.requires_grad:
                weight.normal_(std=_FALLBACK_SD)
        for layer in module.modules():
            is_built_in = type(layer).__module__.startswith("torch.nn.modules.")
            is_trained = all(weight.requires_grad for weight in layer.parameters())
            if is_built_in and is_trained and hasattr(layer, "reset_parameters"):
                layer.reset_parameters()
            if isinstance(layer, ColumnScales):  # the parent's scales could make every synthetic row look the same
                layer.centre.zero_()
                layer.scale.fill_(1.0)
