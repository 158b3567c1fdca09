"""An open round, which a user's script answers with `train`, `submit_gradients` or `submit`.

`train` chooses how to compute per-example gradients by trial runs on a copy of the script's module. If the parent
controlled the weights in those runs, it could choose weights that hide that the model mixes examples. `weights`,
`load_into` and `save` hand out the parent's weights, so they set `has_exposed_weights`. After that, any new copy of a
module gets random weights.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from fedbucket.api.connect.downloads import ModelDownloads
from fedbucket.api.connect.gradient_function import Gradients
from fedbucket.api.connect.gradient_probe import GradientProbe
from fedbucket.api.connect.gradients import DEFAULT_BATCH_SIZE, take_step
from fedbucket.api.connect.metrics import Measure
from fedbucket.api.connect.pytorch import ModuleTrainer
from fedbucket.api.connect.trees import Arrays
from fedbucket.api.connect.weights import GlobalModel
from fedbucket.client.assignment import Learn
from fedbucket.client.privacy.noise import system_uniforms
from fedbucket.protocol.settings import FederationSettings


class RoundSender(Protocol):
    """What a round needs of its `Connection`, which documents each member."""

    trainer: ModuleTrainer
    gradient_probe: GradientProbe
    _downloads: ModelDownloads

    def _await_settings(self) -> FederationSettings: ...

    def submit(
        self, number: int, model_sha256: str, weights: Mapping[str, Any], *, metrics: Mapping[str, Any] | None = None
    ) -> bool: ...

    def submit_step(
        self, round_: Round, learn: Learn, metrics: Mapping[str, Any] | None, measure: Measure | None = None
    ) -> bool: ...


@dataclass(frozen=True)
class Round(GlobalModel):
    """An open round. It is also the `GlobalModel` that the round starts from.

    Attributes:
        total: the agreed number of rounds.

    Example:
        print(f"round {round.number + 1} of {round.total}")
    """

    total: int
    connection: RoundSender = field(repr=False)

    @property
    def weights(self) -> Arrays:
        """A new, writable copy of the global model's NumPy arrays, by name."""
        self.connection.trainer.has_exposed_weights = True  # the script may load the arrays into its module
        return super().weights

    def load_into(self, module: Any) -> Any:
        """Load the global model into a PyTorch module, for example to evaluate it, and return the module.

        Example:
            accuracy = evaluate(round.load_into(model))
        """
        is_built_module = hasattr(module, "named_modules")  # rather than a function that builds a module
        # Make the copy for the trial runs of `train` now, before the parent's weights are loaded.
        if self.connection._await_settings().protects_examples and is_built_module:
            self.connection.trainer.copy_initial_module(module)
        self.connection.trainer.has_exposed_weights = True
        return super().load_into(module)

    def save(self, path: str | Path) -> None:
        """Write the global model as a NumPy archive if `path` ends in .npz, and otherwise as a safetensors file.

        Example:
            round.save("global.safetensors")
        """
        self.connection.trainer.has_exposed_weights = True  # the script may load the file into its module
        super().save(path)

    def train(
        self,
        model: Any,
        dataset: Any,
        loss: Callable[[Any, Any], Any] | None = None,
        *,
        collate: Callable[[list[Any]], Any] | None = None,
        metrics: Mapping[str, Any] | None = None,
        held_out: Any = None,
        scores: Any = None,
    ) -> bool:
        """Train a copy of a PyTorch model as the study has agreed, and upload the update.

        The update has differential privacy for each example, unless the study was created with `epsilon=None`.
        client.toml sets the device and the micro-batch. No checkpoints are saved.

        Args:
            model: a module, or a function that builds one. Training starts from the round's global weights, and does
                not change the module.
            dataset: a Dataset of (input, target) pairs or of dicts with "labels", or a tuple (inputs, targets). In
                such a tuple, arrays keep their type. A data frame or a series becomes floats, or integers if the model
                or the loss needs them. If the study names its `columns`, a frame's inputs are selected by them.
            loss: loss(output, target), the mean over a batch; None for cross entropy.
            collate: makes a batch from a list of examples, as in a task.
            metrics: the global model's metrics by name. They are sent only with `metrics.share = "open"`.
            held_out: examples that are not trained on. With `private_score`, the last four rounds score the model on
                them, covered by ε. Only a study that shares metrics also gets their exact measures, in every round.
            scores: the study's own private scores, as functions by name: score(output, target) returns a number
                from 0 to 1 for a batch of one example. One function may instead return all the numbers by name.

        Returns:
            False, with a warning and without a charge, if the round has closed or already has this site's update.

        Raises:
            TaskError: the study takes finished weights, or the model or the data do not fit. Nothing was charged.

        Example:
            round.train(model, dataset, torch.nn.functional.cross_entropy)
        """
        learn = partial(self.connection.trainer.train, model, dataset, loss, collate, held_out=held_out, scores=scores)
        measure = None if held_out is None else partial(self.connection.trainer.measure, model, held_out, loss, collate)
        return self.connection.submit_step(self, learn, metrics, measure)

    def submit_gradients(
        self,
        gradients: Gradients,
        examples: Any,
        *,
        like: Any = None,
        batch_size: int = DEFAULT_BATCH_SIZE,
        metrics: Mapping[str, Any] | None = None,
    ) -> bool:
        """Clip and sum per-example gradients from any framework, and upload the step. Returns and raises as `train`.

        It does not support DP-SGD.

        Args:
            gradients: gradients(weights, batch, seeds) returns each weight's gradients, with one example per row.
                `batch` has the structure of `examples`, and also holds padding and synthetic examples. `seeds` has one
                secret uint32 per example, the only source of randomness that the function may use.
            examples: a tuple or dict of arrays with one example per row.
            like: a template of nested dicts or lists. `gradients` receives the weights in this structure or, with
                None, as a flat dict. The global model must have the shapes of any arrays in the template.
            batch_size: examples per call. It changes only the speed and the memory.
            metrics: the global model's metrics by name. They are sent only with `metrics.share = "open"`.

        Example:
            round.submit_gradients(jax.jit(jax.vmap(jax.grad(loss), (None, 0, 0))), (x, y), like=params)
        """
        learn = partial(
            take_step,
            gradients=gradients,
            examples=examples,
            like=like,
            batch_size=batch_size,
            uniforms=system_uniforms,
            probe=self.connection.gradient_probe,
        )
        return self.connection.submit_step(self, learn, metrics)

    def submit(self, weights: Mapping[str, Any], *, metrics: Mapping[str, Any] | None = None) -> bool:
        """Upload trained weights. The update is first clipped, noised, charged and masked, if the study requires it.

        Args:
            weights: the trained tensors by name, of PyTorch or of any library that NumPy can convert. Dicts may be
                nested.
            metrics: numbers by name that describe this round's global model, before training. They are sent, without
                noise, only if the study has `metrics.share = "open"`.

        Returns:
            False if the round already has this site's update. That update is kept, and nothing is charged twice.

        Raises:
            RoundClosed: the round has closed in the meantime. Nothing was charged.
            TaskError: the tensors do not fit the global model, or the study needs `train`. Nothing was charged.

        Example:
            round.submit(model.state_dict())
        """
        model_sha256 = self.connection._downloads.digest(self.content)
        return self.connection.submit(self.number, model_sha256, weights, metrics=metrics)
