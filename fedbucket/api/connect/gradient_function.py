"""Wrap the gradient function that a user's script passes to `Round.submit_gradients`.

The wrapper passes weights and examples in the nested structures that the function expects, and flattens its result.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.api.connect.agreement import require_trained
from fedbucket.api.connect.trees import Arrays, fill_tree, flatten_tree
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice

log = logging.getLogger(__name__)

Gradients = Callable[[Any, Any, NDArray[np.uint32]], Any]
"""(weights, batch, seeds) → each weight's gradients, with one example per row. Each example has one random seed."""


@dataclass(frozen=True)
class GradientFunction:
    """A script's function for per-example gradients.

    Attributes:
        weight_template: the structure in which the function takes the weights; None for a flat dict.
        batch_template: the structure in which the function takes a batch.
        trained: the names of the tensors whose gradients are used, in order. They come from the settings, so they
            cannot depend on the data.
        tied: maps each alias of a tied weight to that weight's first name.
    """

    gradients: Gradients
    weight_template: Any
    batch_template: Any
    trained: Sequence[str]
    tied: Mapping[str, str]
    batch_size: int
    _logged_errors: set[type] = field(default_factory=set, init=False, compare=False)

    def __call__(self, weights: Arrays, batch: Arrays, seeds: NDArray[np.uint32]) -> NDArray[np.float64]:
        """Return the gradients as a new array of shape (batch size, number of trained values).

        Raises:
            TaskError: the gradients' names or shapes do not match the weights.
        """
        weights_copy = _copy(weights)  # the function may change its arguments
        if self.weight_template is not None:
            weights_copy = fill_tree(self.weight_template, weights_copy)
        batch_copy = fill_tree(self.batch_template, _copy(batch))
        with np.errstate(all="ignore"):  # `sum_clipped` later replaces a non-finite gradient by 0
            try:
                gradient_tree = self.gradients(weights_copy, batch_copy, seeds.copy())
            except KeyError as error:
                has_nested_names = any("/" in name for name in weights)  # such as "dense/kernel"
                if self.weight_template is None and has_nested_names:
                    error.add_note("The weights are a flat dict. For nested ones, pass like=params.")
                raise

            gradients = flatten_tree(gradient_tree, weights)
            self._check_shapes(gradients, weights)
            # A tied weight's gradient is the sum of the gradients under all of its names.
            for name, first_name in self.tied.items():
                if name in gradients:
                    gradients[first_name] = gradients.get(first_name, 0) + gradients[name]
            require_trained(gradients, self.trained)  # raises if a trained tensor has no gradient
            parts = [gradients[name].reshape(self.batch_size, weights[name].size) for name in self.trained]
            return np.concatenate(parts, axis=1, dtype=np.float64)

    def compute_or_nan(self, weights: Arrays, batch: Arrays, seeds: NDArray[np.uint32]) -> NDArray[np.float64]:
        """Return the gradients of real examples, with NaN for each example on which the function raises an error.

        The parent can choose weights that make a correct function fail on one example, for instance by an overflow. A
        failed round would then reveal that example.
        """
        gradients = self._attempt(weights, batch, seeds)
        if gradients is not None:
            return gradients
        dimension = sum(weights[name].size for name in self.trained)
        gradients = np.full((self.batch_size, dimension), np.nan)
        for row in range(self.batch_size):
            # In a batch of its own copies, the example keeps its position, so its gradient is rounded as usual.
            copies = np.full(self.batch_size, row)
            isolated_batch = {name: column[copies] for name, column in batch.items()}
            isolated_gradients = self._attempt(weights, isolated_batch, seeds[copies])
            if isolated_gradients is not None:
                gradients[row] = isolated_gradients[row]
        return gradients

    def _attempt(self, weights: Arrays, batch: Arrays, seeds: NDArray[np.uint32]) -> NDArray[np.float64] | None:
        """Return the gradients, or None if the function raises an error. Each type of error is logged once."""
        try:
            return self(weights, batch, seeds)
        except TaskError:  # a result of the wrong form
            raise
        except Exception as error:  # noqa: BLE001 - a failed round would reveal the example
            if type(error) not in self._logged_errors:
                self._logged_errors.add(type(error))
                message = f"the gradient function raised {error!r}. Each example on which it fails counts as 0"
                log.warning("%s", Notice("rows-left-out", message).line)
            return None

    def _check_shapes(self, gradients: Arrays, weights: Arrays) -> None:
        for name, gradient in gradients.items():
            if name not in weights:
                raise TaskError(
                    f"the gradient {name!r} matches no tensor of the global model: expected the names of the weights, "
                    f"such as {min(weights)!r}. Nothing was charged or sent"
                )
            expected = (self.batch_size, *weights[name].shape)
            if gradient.shape != expected:
                raise TaskError(
                    f"the gradient {name!r} has shape {gradient.shape}, expected {expected}: one gradient per example, "
                    "as jax.vmap(jax.grad(loss)) returns them. Nothing was charged or sent"
                )


def _copy(arrays: Arrays) -> Arrays:
    return {name: array.copy() for name, array in arrays.items()}
