"""Support for Keras 3 on its PyTorch backend.

This module never imports Keras. If a task uses Keras, the task has already imported it.
"""

import inspect
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any
from weakref import WeakSet

from torch.nn import Module

from fedbucket.networks.pytorch.data.object_graph import walk_objects
from fedbucket.networks.pytorch.user_task.generators import keep_generators

SEED_NAME = "seed_generator_state"  # the name suffix of the frozen weight that holds a Keras layer's random state

_hooked_models: WeakSet[Module] = WeakSet()


def has_keras_layers(model: object) -> bool:
    """Return whether a model is a Keras model, on any backend, or a module that contains a Keras layer."""
    if "keras" not in sys.modules:
        return False
    layers = model.modules() if isinstance(model, Module) else [model]
    return any(isinstance(layer, sys.modules["keras"].Layer) for layer in layers)


@contextmanager
def new_keras_session(seed: int) -> Iterator[None]:
    """Reset Keras, so that a model's layer names and initial weights depend only on `seed`.

    Otherwise Keras numbers layers with a process-wide counter, so the layer `dense` is `dense_1` in a second model.
    """
    keras = sys.modules["keras"]
    policy = keras.config.dtype_policy()
    keras.backend.clear_session(free_memory=False)
    keras.config.set_dtype_policy(policy)  # clearing the session has reset the task's choice of precision
    with keep_generators():
        keras.utils.set_random_seed(seed % 2**32)  # this also seeds NumPy, which takes only 32 bits
        yield


def enable_random_layers(model: Module) -> None:
    """Make dropout and other random layers follow torch's training mode and generator, which Keras ignores."""
    if not has_keras_layers(model) or model in _hooked_models:
        return
    _hooked_models.add(model)
    for layer in _list_layers(model, "Layer"):
        variable_names = {variable.name for variable in layer.variables}
        # `variables` includes those of nested layers. Skip a layer that contains batch normalisation, because in
        # training mode that would change its statistics, which are frozen weights.
        has_batch_norm = "moving_mean" in variable_names
        is_random = SEED_NAME in variable_names
        if is_random and not has_batch_norm:
            accepts_training = "training" in inspect.signature(layer.call).parameters
            layer.register_forward_pre_hook(partial(_prepare_call, model, accepts_training), with_kwargs=True)


def list_keras_notes(model: Module) -> Iterator[str]:
    """Yield a note for each way in which the built-in trainer treats this model differently from Keras's fit()."""
    if any(layer.trainable for layer in _list_layers(model, "BatchNormalization")):
        yield (
            "Keras's BatchNormalization keeps its initial statistics, which are frozen weights. Unless they are "
            "pretrained, it does not normalise: use GroupNormalization"
        )
    weights = chain.from_iterable(layer.trainable_weights for layer in _list_layers(model, "Layer"))
    if any(weight.regularizer is not None for weight in weights):
        yield "Keras's regularizers are not added to the loss: use train.weight_decay"


def _list_layers(model: Module, class_name: str) -> list[Any]:
    """Return the Keras layers of a class, including the layers in lists, which `modules()` misses."""
    if not has_keras_layers(model):
        return []
    layer_class = getattr(sys.modules["keras"].layers, class_name)
    return [part for part in walk_objects(model) if isinstance(part, layer_class)]


def _prepare_call(model: Module, accepts_training: bool, layer: Any, args: Any, kwargs: Any) -> tuple[Any, Any]:
    """In training mode, reseed a layer from torch's generator, and pass `training=True` if the layer accepts it."""
    if not model.training:
        return args, kwargs
    for variable in layer.variables:
        if variable.name == SEED_NAME:
            variable.value.random_(2**30)  # random integers below this bound fit the state's 32 bits
    if accepts_training and kwargs.get("training") is None:
        return args, kwargs | {"training": True}
    return args, kwargs
