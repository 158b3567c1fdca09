"""Train and load a user's PyTorch module for `fedbucket.connect`. PyTorch is imported only when a module is passed."""

import inspect
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, Any

from fedbucket.api.connect.agreement import describe_undeclared_ties, require_trained
from fedbucket.client.assignment import Assignment
from fedbucket.client.device import check_device
from fedbucket.client.privacy.disposable import Disposable
from fedbucket.client.privacy.noise import system_normals, system_uniforms
from fedbucket.client.update import Learned
from fedbucket.networks.tasks.tensor_roles import group_tied_names, list_trained, map_tied_names
from fedbucket.protocol.clipping import STATISTICS
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Code, Notice
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.settings.train import Name
from fedbucket.protocol.stores import Store
from fedbucket.protocol.weights import layout

if TYPE_CHECKING:
    from fedbucket.comparisons.script_evaluation import LocalOnly
    from fedbucket.networks.pytorch.user_task.script_model import InitialModel, ScriptModel


class ModuleTrainer:
    """Trains a script's module in each round of one connection.

    Training uses a copy of the module. It first runs the copy on synthetic rows, to choose how to compute per-example
    gradients. This trial must not use global weights: the parent could choose weights that hide that the model mixes
    examples. If the module may already hold global weights, its copy therefore gets new random ones.

    Args:
        has_local_epochs: returns whether the study trains in batches. It is called once the study has started.
        select: select(dataset, call, settings, model=…, collate=…) returns the data with the agreed columns.
        state: the site's private state, which keeps its comparisons with the global model.
        warn_once: logs a warning, unless the connection has done so before.

    Attributes:
        has_exposed_weights: whether the script has received global weights, which it may have loaded into its module.
    """

    def __init__(
        self,
        has_local_epochs: Callable[[], bool] = lambda: False,
        select: Callable[..., Any] = lambda dataset, *_, **__: dataset,
        state: Store | None = None,
        warn_once: Callable[[Code, str], None] = lambda *_: None,
    ) -> None:
        self._warn_once = warn_once
        self._select = select
        self._state = state
        self._has_local_epochs = has_local_epochs
        self.has_exposed_weights = False
        self._model: ScriptModel | None = None

    def copy_initial_module(self, model: Any) -> None:
        """Copy the first module that the script passes, before any global weights are loaded into it."""
        from fedbucket.networks.pytorch.user_task.keras_models import has_keras_layers

        # A Keras model needs no copy, because training rebuilds it with the script's builder function.
        if self._model is None and not has_keras_layers(model):
            self._get_script_model(model)  # the first call makes the copy

    def train(
        self,
        model: Any,
        dataset: Any,
        loss: Any,
        collate: Any,
        assignment: Assignment,
        held_out: Any = None,
        scores: Any = None,
    ) -> Learned:
        """Return the round's update of the tensors that the study trains. See `Round.train`."""
        self._check_device_and_precision(model, assignment)
        dataset = self._select(dataset, "round.train()", assignment.settings, model=model, collate=collate)
        if assignment.settings.metrics.private_score:
            held_out = self._select(held_out, "held_out", assignment.settings, model=model, collate=collate)
        learned = self._get_script_model(model).train(assignment, dataset, loss, collate, held_out, scores)
        if assignment.mechanism is None:  # without noise, batch statistics and other buffers are averaged too
            return learned
        weights = layout.load(assignment.model)
        trained = list_trained(assignment.settings, weights)
        # Tied weights are one tensor with several names. Map each alias to the tensor's name in
        # `learned.difference`, which holds the local minus the global weights.
        model_ties = {alias: name for alias, name in learned.tied.items() if name in learned.difference}
        if assignment.settings.shares_noise:  # each site adds part of the noise, so all must train the same tensors
            declared_ties = map_tied_names(assignment.settings, weights)
            if group_tied_names(model_ties) != group_tied_names(declared_ties):
                raise TaskError(
                    f"{describe_undeclared_ties(model_ties)}, which fedbucket.new_from_model() writes. Nothing was "
                    "charged or sent"
                )
            require_trained([*learned.difference, *model_ties], trained)

        uploaded_names = {model_ties.get(name, name) for name in trained}  # with aliases resolved
        uploaded_names.add(STATISTICS)
        difference = {name: step for name, step in learned.difference.items() if name in uploaded_names}
        return replace(learned, difference=Disposable(difference))

    def measure(
        self, model: Any, held_out: Any, loss: Any, collate: Any, content: bytes, device: str
    ) -> tuple[Metrics, list[Notice]]:
        """Return the measures of the global model in `content`, and any warnings."""
        held_out = self._select(held_out, "held_out", None, model=model, collate=collate)
        return self._get_script_model(model).measure(content, held_out, loss, collate, device)

    def evaluate(
        self,
        model: Any,
        held_out: Any,
        content: bytes,
        client: ClientSettings,
        local_only: "LocalOnly | None",
        **functions: Any,
    ) -> tuple[Metrics, list[Notice]]:
        """Return the result of `Connection.evaluate` for the global model in `content`, and any warnings."""
        from fedbucket.comparisons.script_evaluation import evaluate_script

        for notice in list_autocast_warnings("client.evaluate()"):
            self._warn_once(notice.code, str(notice))
        return evaluate_script(self._get_script_model(model), content, held_out, client, local_only, **functions)

    def _check_device_and_precision(self, model: Any, assignment: Assignment) -> None:
        """Raise SettingsError if client.toml's device is missing, and warn if the script expects another setting."""
        from fedbucket.networks.pytorch.devices import warn_of_other_device
        from fedbucket.networks.pytorch.user_task.script_modes import warn_of_autocast

        client = assignment.client
        assert client is not None, "a round names its client"
        check_device(client.device, client.id)
        model_device = self._get_script_model(model).device
        notices = warn_of_other_device(model_device, client.device, is_private=assignment.settings.protects_examples)
        for notice in notices + warn_of_autocast("round.train()", assignment.settings):
            self._warn_once(notice.code, str(notice))

    def _get_script_model(self, model: Any) -> "ScriptModel":
        """Return the `ScriptModel` of `model`, which is reused for as long as the script passes the same model."""
        from fedbucket.networks.pytorch.preparation.model_comparison import ModelComparison
        from fedbucket.networks.pytorch.user_task.script_model import ScriptModel

        if self._model is None or self._model.original != model:
            self._model = ScriptModel(
                model,
                system_normals,
                system_uniforms,
                may_hold_global_weights=self.has_exposed_weights,
                has_local_epochs=self._has_local_epochs(),
                comparison=ModelComparison(self._state, time.monotonic),
            )
        return self._model


def apply_names(
    dataset: Any,
    columns: Sequence[Name],
    classes: Sequence[Name],
    call: str,
    *,
    is_strict: bool = True,
    is_private: bool = True,
    model: Any = None,
    collate: Any = None,
) -> tuple[Any, list[Notice]]:
    """Return a script's data with their frames read by the agreed columns, and the warnings. See `read_frames`.

    Args:
        model, collate: the script's own. The width of the model's output helps to tell how targets are read.
    """
    from fedbucket.networks.pytorch.data.agreed_names import warn_of_other_classes
    from fedbucket.networks.pytorch.data.frames import read_frames
    from fedbucket.networks.pytorch.user_task.script_model import measure_script_widths

    def find_widths(arrays: tuple[Any, ...]) -> set[int]:
        return set() if model is None else measure_script_widths(model, collate, call, arrays)

    selected, notices = read_frames(dataset, columns, call, find_widths, is_strict=is_strict, is_private=is_private)
    return selected, notices + warn_of_other_classes(dataset, classes)


def check_own_examples(
    model: Any, dataset: Any, settings: FederationSettings, client: ClientSettings, **functions: Any
) -> tuple[list[str], list[Notice]]:
    """Return the lines and the warnings of `Connection.check`."""
    from fedbucket.networks.pytorch.preparation.script_check import check_script

    return check_script(model, dataset, settings, client, **functions)


def plan_local_only(examples: Any, initial: bytes, settings: FederationSettings, seconds: Any) -> "LocalOnly":
    """Return how `Connection.evaluate` trains a local-only model from the global model `initial`."""
    from fedbucket.comparisons.script_evaluation import LocalOnly

    if not isinstance(seconds, Real) or not float(seconds) > 0:
        raise TaskError(f"client.evaluate(): expected a positive number as `seconds`, got {seconds!r}")
    return LocalOnly(examples, initial, settings, float(seconds))


def load_module(module: Any, content: bytes) -> Any:
    """Load a global model into a PyTorch module, and return the module. See `GlobalModel.load_into`."""
    is_builder = inspect.isroutine(module) or isinstance(module, type | partial)
    if not is_builder and not hasattr(module, "named_modules"):
        raise TaskError(f"load_into(): expected a torch.nn.Module, got {type(module).__name__}: use weights_like()")
    from fedbucket.networks.pytorch.user_task.script_model import load_global_model

    return load_global_model(module, content)


def personalize_own_copy(
    model: Any, dataset: Any, batch_size: int | None, is_overdue: Callable[[], bool], **functions: Any
) -> tuple[Any, list[Notice]]:
    """Return the result of `fedbucket.personalize`, and its warnings."""
    from fedbucket.comparisons.personalization.networks.script import personalize_copy

    return personalize_copy(model, dataset, batch_size, is_overdue, **functions)


def describe_module(model: Any, settings: FederationSettings, loss: Any = None) -> "InitialModel":
    """Return a study's initial global model, from a module or from a function that builds one."""
    from fedbucket.networks.pytorch.user_task.script_model import build_initial_model

    return build_initial_model(model, settings, loss)


def count_classes(model: Any, loss: Any) -> int | None:
    """Return a lower bound on a known classifier's number of classes; None for any other module or builder."""
    from fedbucket.networks.pytorch.user_task.script_model import count_script_classes

    return count_script_classes(model, loss)


def list_autocast_warnings(call: str) -> list[Notice]:
    """Return a warning if the script has entered an autocast, which `call` ignores."""
    from fedbucket.networks.pytorch.user_task.script_modes import warn_of_autocast

    return warn_of_autocast(call)


def takes_tokens(model: Any) -> bool:
    """Return whether a model is one of Hugging Face that reads text, and so has no inputs to scale."""
    return getattr(model, "main_input_name", None) == "input_ids"
