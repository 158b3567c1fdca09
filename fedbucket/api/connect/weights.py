"""Give a global model to a user's script, and turn the script's trained tensors into a round's update.

A *tied* weight is one tensor with several names. `tied` maps each further name, an *alias*, to the tensor's first name.

Only `GlobalModel.load_into` and `GlobalModel.state_dict` need PyTorch.
"""

import logging
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import numpy as np

from fedbucket.api.connect.agreement import describe_undeclared_ties
from fedbucket.api.connect.pytorch import load_module
from fedbucket.api.connect.trees import Arrays, fill_tree, flatten_tree
from fedbucket.client.assignment import Assignment
from fedbucket.client.privacy.disposable import Disposable
from fedbucket.client.update import Learned
from fedbucket.files import replacing
from fedbucket.learners.results.intervals import Estimate
from fedbucket.networks.tasks.tensor_roles import find_shared_memory, map_tied_names
from fedbucket.networks.tasks.weight_file import LazyTensors
from fedbucket.protocol.added_scaling import drop_idle_layers
from fedbucket.protocol.errors import InvalidTensorFile, TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout
from fedbucket.wording import join_first_few

log = logging.getLogger(__name__)

_MAX_LISTED = 8  # tensors in a message
_WRAPPER_PREFIXES = ("module.", "_orig_mod.")  # the prefixes of DistributedDataParallel and torch.compile


@dataclass(frozen=True)
class GlobalModel:
    """One global model of a federation.

    Attributes:
        number: the round that starts from this model. Model 0 has the initial weights.
        score: a final model's private scores by name, each with `value`, `low` and `high`; empty without any.

    Example:
        client.final_model().load_into(model)
    """

    number: int
    content: bytes = field(repr=False)
    score: Mapping[str, Estimate] = field(default_factory=dict, kw_only=True, compare=False, repr=False)

    @property
    def weights(self) -> Arrays:
        """A new, writable copy of the NumPy arrays. Look them up by name: their order is not the model's."""
        return {name: array.copy() for name, array in drop_idle_layers(layout.load(self.content)).items()}

    def weights_like(self, template: Any) -> Any:
        """Return the weights in the structure of `template`, such as the nested parameters of a JAX model.

        Example:
            params = client.final_model().weights_like(params)
        """
        return fill_tree(template, self.weights)

    def load_into(self, module: Any) -> Any:
        """Load the weights into a PyTorch module, and return the module.

        The module keeps its frozen base model. It gets the study's scaling, and its conversion of batch normalisation.

        Args:
            module: a module, or a function that builds one. A Keras model needs the function.

        Example:
            client.final_model().load_into(model)
        """
        return load_module(module, self.content)

    def state_dict(self) -> dict[str, Any]:
        """Return a new copy of the weights as PyTorch tensors on the CPU.

        Example:
            model.load_state_dict(client.final_model().state_dict())
        """
        import torch

        return {name: torch.from_numpy(array) for name, array in self.weights.items()}

    def save(self, path: str | Path) -> None:
        """Write the model as a NumPy archive if `path` ends in .npz, and otherwise as a safetensors file.

        Example:
            client.final_model().save("model.safetensors")
        """
        with replacing(Path(path)) as draft:
            if Path(path).suffix.lower() != ".npz":
                draft.write_bytes(self.content)
                return
            # numpy.savez takes the names as keyword arguments, so it could not save a tensor named "file".
            with ZipFile(draft, "w") as archive:
                for name, array in layout.load(self.content).items():
                    with archive.open(f"{name}.npy", "w", force_zip64=True) as file:
                        np.save(file, array, allow_pickle=False)


def check_trained_weights_allowed(settings: FederationSettings) -> None:
    """Raise TaskError if fedbucket must take the study's steps itself, such as to clip each example's gradient."""
    if settings.train.exact_updates is not None:
        raise TaskError(
            f"{settings.name} has agreed how sites train, so it takes no finished weights: call round.train() from "
            "Python instead. To keep your own trainer, create a study with "
            "`fedbucket new --weights FILE --no-privacy`. Nothing was sent"
        )
    if settings.protects_examples:
        raise TaskError(
            f"{settings.name} protects single examples, so it needs their gradients and not trained weights: call "
            "round.train() or round.submit_gradients() from Python instead. Nothing was charged or sent"
        )


def make_update(tensors: Mapping[str, Any], assignment: Assignment) -> Learned:
    """Return trained tensors as the update of a round, before clipping and noise.

    Under differential privacy, only the tensors' names, shapes and types can cause an error. Their values cannot, so a
    failure reveals nothing about the data.

    Raises:
        TaskError: the floating-point tensors do not match the global model or, without differential privacy, are not
            finite.
    """
    settings = assignment.settings
    check_trained_weights_allowed(settings)
    global_weights = {name: array for name, array in layout.load(assignment.model).items() if array.dtype.kind == "f"}
    tied = map_tied_names(settings, global_weights)
    if isinstance(tensors, LazyTensors):  # a weight file whose tensors have not been read yet
        tensors = _read_expected(tensors, global_weights, tied)
    tensors = _drop_unknown_aliases(tensors, global_weights)
    local_weights = _fill_tied_names(_select_floating(tensors, global_weights), tied)
    if settings.guarantee is not None:  # with differential privacy, undeclared copies would get different noise
        _warn_of_undeclared_ties(local_weights, tied)
    _require_same_tensors(local_weights, global_weights)

    with np.errstate(all="ignore"):  # the DP mechanism later replaces a non-finite update by zero
        local_weights = {
            name: local_weights[name].astype(array.dtype, copy=False) for name, array in global_weights.items()
        }
        is_private = assignment.mechanism is not None
        _check_values(local_weights, global_weights, is_private)
        if not is_private and settings.secure_aggregation is None:
            return Learned(difference={}, weights=local_weights)  # an unprotected study sends whole weights
        names_without_aliases = [name for name in global_weights if name not in tied]
        difference = {
            name: np.asarray(np.subtract(local_weights[name], global_weights[name], dtype=np.float64))
            for name in names_without_aliases
        }
        if settings.guarantee is not None:  # updates are clipped only with DP
            _warn_of_clipping(difference, settings.guarantee.clip_norm)
    return Learned(Disposable(difference), tied=tied)


def _read_expected(file: LazyTensors, expected: Arrays, tied: Mapping[str, str]) -> Arrays:
    """Read a weight file's floating-point tensors; raises TaskError unless they match the tensors in `expected`.

    Names and shapes are checked from the headers first, because a small compressed archive can expand to any size.
    """
    outline = _select_floating(file.outline, expected)  # placeholders with each tensor's shape and dtype
    _require_same_tensors(_fill_tied_names(outline, tied), expected)
    try:
        return {name: file[name] for name in outline}
    except InvalidTensorFile as error:
        raise TaskError(f"the weight file cannot be read: {error}. Nothing was charged or sent") from error


def _fill_tied_names(arrays: Arrays, tied: Mapping[str, str]) -> Arrays:
    """Return the arrays with each tied weight under all of its names, if it was given under at least one name."""
    filled = dict(arrays)
    # Copy from any given alias to the weight's first name, and then from there to all other aliases.
    for alias, first_name in tied.items():
        if alias in filled:
            filled.setdefault(first_name, filled[alias])
    for alias, first_name in tied.items():
        if first_name in filled:
            filled.setdefault(alias, filled[first_name])
    return filled


def _drop_unknown_aliases(tensors: Any, expected: Arrays) -> Any:
    """Drop the further names of a tied PyTorch weight that the global model has only once."""
    if not isinstance(tensors, Mapping):
        return tensors
    places = {}
    for name, tensor in tensors.items():
        if hasattr(tensor, "data_ptr") and not tensor.is_sparse:
            places[name] = (tensor.device, tensor.data_ptr(), tensor.shape, tensor.stride())
    known_places = {place for name, place in places.items() if name in expected}
    aliases = {name for name, place in places.items() if name not in expected and place in known_places}
    return {name: tensor for name, tensor in tensors.items() if name not in aliases}


def _select_floating(tensors: Mapping[str, Any], expected: Arrays) -> Arrays:
    """Return the floating-point tensors as NumPy arrays, without counters and other entries."""
    if not isinstance(tensors, Mapping):
        raise TaskError(
            f"expected tensors by name, such as model.state_dict(), got {type(tensors).__name__}; nothing was sent"
        )
    if expected.keys() <= tensors.keys():  # all weights are at the top level, so any nested dict holds something else
        tensors = {name: value for name, value in tensors.items() if not isinstance(value, Mapping)}
    arrays = flatten_tree(tensors, tensor_names=expected)
    return {name: array for name, array in arrays.items() if array.dtype.kind == "f"}


def _warn_of_undeclared_ties(local_weights: Arrays, declared: Mapping[str, str]) -> None:
    """Warn if tensors share their memory although the settings do not tie them.

    They are not tied automatically, because all sites must tie the same tensors.
    """
    model_ties = find_shared_memory(local_weights)
    for name, first_name in model_ties.items():
        # `declared` maps each alias to its tensor's first name, so two names are tied if they resolve to the same one.
        if declared.get(name, name) != declared.get(first_name, first_name):
            _warn(describe_undeclared_ties(model_ties), detail="In this study, each tied copy gets its own noise")
            return


def _warn_of_clipping(difference: Arrays, clip_norm: float) -> None:
    """Warn in the site's own log if the update will be clipped. Its norm is private, and is never sent."""
    tensor_norms = [float(np.linalg.norm(tensor.ravel())) for tensor in difference.values()]
    norm = math.hypot(*tensor_norms)
    if math.isfinite(norm) and norm > clip_norm:  # `_check_values` reports weights that are not finite
        _warn(
            f"the update has a norm of {norm:.3g}, and is clipped to {clip_norm:g} (privacy.clip_norm)",
            remedy="Train less per round, or agree on a larger clip norm, which adds more noise",
        )


def _warn(sentence: str, *, detail: str = "", remedy: str = "") -> None:
    log.warning("%s", Notice("doubtful-update", sentence, detail, remedy).line)


def _require_same_tensors(submitted: Arrays, expected: Arrays) -> None:
    differences = list(_list_differences(submitted, expected))
    if not differences:
        return
    lines = differences[:_MAX_LISTED]
    if len(differences) > _MAX_LISTED:
        lines.append(f"and {len(differences) - _MAX_LISTED} more")
    remedy = "Submit exactly the global model's floating-point tensors, by name. Nested keys are joined by '/'."
    if submitted and all(name.startswith(_WRAPPER_PREFIXES) for name in submitted):
        remedy = "Submit the state_dict() of the model itself, not of its DistributedDataParallel or compiled wrapper."
    listing = "\n  ".join(["the weights do not fit the global model:", *lines])
    raise TaskError(f"{listing}\n{remedy} Nothing was charged or sent.")


def _list_differences(submitted: Arrays, expected: Arrays) -> Iterator[str]:
    for name in sorted(submitted.keys() | expected.keys()):
        if name not in submitted:
            yield f"{name!r} is missing, or is not a floating-point tensor"
        elif name not in expected:
            yield f"{name!r} is not a floating-point tensor of the global model"
        elif submitted[name].shape != expected[name].shape:
            yield f"{name!r} has shape {submitted[name].shape}, expected {expected[name].shape}"


def _check_values(local_weights: Arrays, global_weights: Arrays, is_private: bool) -> None:
    """Warn of weights that are unchanged or not finite. Without DP, weights that are not finite raise TaskError."""
    non_finite_names = [name for name, array in local_weights.items() if not np.isfinite(array).all()]
    listing = join_first_few([repr(name) for name in non_finite_names])
    if non_finite_names and not is_private:
        raise TaskError(
            f"expected finite weights, got NaN or infinity in {listing}: check the data and the learning rate, and "
            "submit again. Nothing was sent"
        )
    if non_finite_names:
        _warn(f"NaN or infinity in {listing}", detail="The round is charged, and only noise is uploaded")
    elif all(np.array_equal(local_weights[name], array) for name, array in global_weights.items()):
        _warn("the submitted weights equal the global model, so they add no training")
