"""Audit one round of a task: how well can the parent distinguish two neighbouring data sets by their uploads?

Each test is a *game*: a function that runs a round on one of the two data sets, and returns the attacker's score. Its
argument `present` selects the data set that contains the unit under test.

The canary game tests the noise. One data set gives an update of the largest norm that one unit can cause (the canary).
The other gives zero or, under replace-one, the opposite update.

The training games test that bound on the norm, if ε protects an example. A client trains on data sets that differ in
one row. It starts from a *probe*: a model with weights that a hostile parent could choose
(`networks.pytorch.privacy.audit_probes`). The game uses the probe under which the two updates differ most. Models whose
per-example gradients cannot be vectorised are trained by separate code, the *general gradient path*, which has its own
game. That game's probes keep state between calls, in an attempt to let one row affect the gradients of other rows.

With self-tuning, the parent also chooses the phase, the clip norm and the layers' centres, so the probes are tried with
several of them. The statistics count as part of the update, and carry half of the canary's squared norm.

Every update takes the production path, and is read back from the parent bucket. Its score is its inner product with
the difference of the two noiseless updates. For Gaussian noise, that is the likelihood-ratio test.
"""

import logging
import math
from collections.abc import Callable, Mapping
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client import rounds as client_rounds
from fedbucket.client.assignment import Assignment, Learn
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.accounting import epsilon, epsilon_without_masks
from fedbucket.client.privacy.audit import audit
from fedbucket.client.privacy.mechanisms import Mechanism, mechanism_of
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.update import Learned
from fedbucket.networks.pytorch.model_weights.weights import arrays_of, list_floating
from fedbucket.networks.pytorch.privacy.audit_probes import (
    Probe,
    list_hostile_levels,
    list_hostile_queries,
    make_neighbouring_tasks,
    make_probes,
    one_thread,
    stateful_probes,
    with_input_layers,
)
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol import keys
from fedbucket.protocol.clipping import (
    HISTOGRAM,
    SMALLEST_CLIP_NORM,
    STATISTICS,
    Clipping,
    count_statistics,
)
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.studies.audit.players import client_settings, make_audited_client
from fedbucket.studies.audit.result import Audited

log = logging.getLogger(__name__)

_CANARY_DIMENSION = 64  # weights in the canary game; the guarantee does not depend on their number
_ROWS = 128  # rows that a probe is trained on
_GENERAL_ROWS = 32  # rows for a probe on the general gradient path, which takes longer per row
_PROBES = 24  # hostile models that are tried before the training game
_LEVEL_PROBE_STEP = 3  # every third of them is also tried in level rounds
_MIN_TRAININGS = 100  # the fewest runs per data set: fewer could refute little at a confidence of 99.99%
_OVERSIZE_FACTOR = 10.0  # a canary that must be clipped is this many times too long
_HOSTILE_CLIPPINGS = (HISTOGRAM, *(Clipping(norm, "step") for norm in (SMALLEST_CLIP_NORM, 1.0, 1e9)))


def audit_round(
    settings: FederationSettings,
    client: str,
    trials: int,
    confidence: float,
    normals: NoiseSource,
    uniforms: NoiseSource,
) -> Audited:
    """Audit one round of a client of the federation.

    Args:
        trials: runs of the canary game per data set. A training game has a tenth as many, but at least 100.
        confidence: the probability that all lower bounds hold together.
        normals: the source of the mechanism's noise.
        uniforms: the source of the training's secret randomness.

    Raises:
        SettingsError: the federation has no mechanism, or no such client.
    """
    mechanism = mechanism_of(settings, client)
    if mechanism is None:
        raise SettingsError(settings.name, ['privacy.mechanism: expected one that adds noise, got "none"'])
    # Bonferroni: the canary game gets half of the error probability 1 − confidence, and each training game a quarter.
    # Halving the error probability of a confidence c gives 1 − (1 − c)/2 = (1 + c)/2.
    canary_confidence = (1 + confidence) / 2
    training_confidence = (1 + canary_confidence) / 2
    delta = mechanism.privacy.delta

    canary_bound = None
    # DP-SGD has no canary norm, and neither has a round that samples its examples.
    is_one_gaussian_release = mechanism.canary_norm is not None
    if not is_one_gaussian_release:
        log.info("skipping the canary test: it needs a single release per round, but each step draws its own sample")
    elif settings.secure_aggregation is None:
        canary_bound = audit(_canary_game(mechanism, client, normals), trials, delta, canary_confidence)
    else:
        from fedbucket.studies.audit.masked import audit_sum  # needs the extra "secure"

        canary_bound = audit_sum(mechanism, client, trials, canary_confidence, normals)

    training_bound = None
    general_bound = None
    trainings = max(_MIN_TRAININGS, trials // 10)
    if _has_training_games(mechanism):
        with one_thread():
            seed = int(uniforms(1)[0] * 2.0**53)  # a uniform float64 has 53 random bits
            layer_probes = list(make_probes(_ROWS, _PROBES, seed=seed))
            general_probes = list(stateful_probes(_GENERAL_ROWS))
            game = _training_game(mechanism, client, layer_probes, normals, uniforms)
            training_bound = audit(game, trainings, delta, training_confidence, gaussian=is_one_gaussian_release)
            game = _training_game(mechanism, client, general_probes, normals, uniforms)
            general_bound = audit(game, trainings, delta, training_confidence, gaussian=is_one_gaussian_release)

    return Audited(
        unit=mechanism.privacy.unit,
        adjacency=mechanism.privacy.adjacency,
        delta=delta,
        claimed=epsilon([mechanism.event], delta),
        confidence=confidence,
        canary_bound=canary_bound,
        trained=training_bound,
        trainings=trainings,
        if_masks_fail=epsilon_without_masks([mechanism.event], delta),
        trained_general=general_bound,
    )


def _canary_game(mechanism: Mechanism, client: str, normals: NoiseSource) -> Callable[[bool], float]:
    """Return the game that releases the canary or its neighbour, and scores the upload along the canary."""
    assert mechanism.canary_norm is not None, "only a mechanism with one release per round is tested with canaries"
    model = {"weights": np.zeros(_CANARY_DIMENSION)}
    canary = {name: np.zeros_like(tensor) for name, tensor in _add_statistics(model, {}, mechanism).items()}
    for tensor in canary.values():
        tensor[0] = _canary_length(mechanism, mechanism.canary_norm) / math.sqrt(len(canary))
    if mechanism.privacy.adjacency == "replace-one":
        neighbour = {name: -tensor for name, tensor in canary.items()}
    else:
        neighbour = {name: np.zeros_like(tensor) for name, tensor in canary.items()}

    def play(present: bool) -> float:
        learned = Learned(canary if present else neighbour)
        upload = _upload(mechanism, client, model, {}, lambda _: learned, normals)
        return float(_flatten(upload, like=canary) @ _flatten(canary, like=canary))

    return play


def _add_statistics(
    model: Mapping[str, NDArray[Any]], metadata: Mapping[str, str], mechanism: Mechanism
) -> Mapping[str, NDArray[Any]]:
    """Return the upload of a client that has neither learned nor added noise."""
    size = count_statistics(mechanism.settings, layout.layout_of(layout.dump(model, metadata)))
    if size:
        return {**model, STATISTICS: np.zeros(size)}
    return model


def _canary_length(mechanism: Mechanism, norm: float) -> float:
    """Return the canary's norm, given `norm`, the largest effect that one unit may have on an update.

    If ε protects a client, the mechanism must itself clip the update to `norm`. An oversized canary tests that it does.
    """
    if mechanism.privacy.unit == "client":
        return _OVERSIZE_FACTOR * norm
    return norm


def _has_training_games(mechanism: Mechanism) -> bool:
    """Return whether the training games, which train neural networks, apply to this mechanism.

    They do not if noise is added only after several local steps, because that guarantee needs a convex model.
    """
    # DP-SGD and the other mechanisms that sample their examples have no canary norm, and add noise to every step.
    samples_examples = mechanism.canary_norm is None
    noises_every_step = samples_examples or mechanism.settings.train.local_epochs == 1
    return mechanism.privacy.unit == "example" and noises_every_step


def _training_game(
    mechanism: Mechanism, client: str, candidates: list[Probe], normals: NoiseSource, uniforms: NoiseSource
) -> Callable[[bool], float]:
    """Return the game under the probe that separates the two data sets most, which an attacker would choose."""
    mechanism = _shrink_mechanism(mechanism, client, rows=len(candidates[0].inputs))
    clippings = _HOSTILE_CLIPPINGS if mechanism.settings.is_self_tuning else (Clipping(mechanism.privacy.clip_norm),)
    pairs = []
    for probe, clipping in product(candidates, clippings):
        pairs.append(_NeighbouringData(mechanism, client, probe, clipping, normals, uniforms))
    if mechanism.settings.has_growing_rates:
        for probe in map(with_input_layers, candidates):
            for clipping in list_hostile_queries(probe):
                pairs.append(_NeighbouringData(mechanism, client, probe, clipping, normals, uniforms))
        for probe in candidates[::_LEVEL_PROBE_STEP]:
            for regression, clipping in list_hostile_levels(probe):
                pairs.append(_NeighbouringData(mechanism, client, regression, clipping, normals, uniforms))
    worst_pair = max(pairs, key=lambda pair: np.linalg.norm(pair.difference))

    def play(present: bool) -> float:
        return float(worst_pair.release_update(present) @ worst_pair.difference)

    return play


def _shrink_mechanism(mechanism: Mechanism, client: str, rows: int) -> Mechanism:
    """Return the mechanism for clients with `rows` rows. The noise multiplier, and so the claim, stay the same."""
    roster = tuple(entry.model_copy(update={"examples": rows, "key": None}) for entry in mechanism.settings.client)
    # A training game reads a single update, and masks do not affect training.
    settings = mechanism.settings.model_copy(update={"client": roster, "secure_aggregation": None})
    small_mechanism = mechanism_of(FederationSettings.from_bytes(settings.to_bytes(), settings.name), client)
    assert small_mechanism is not None, "the federation has a mechanism"
    return small_mechanism


class _NeighbouringData:
    """A probe, and the two neighbouring data sets on which it is trained.

    Attributes:
        difference: the difference of the two noiseless updates, as a vector. It is set to 0 where a weight is so large
            that the noise is smaller than the distance to the next float64. The upload of such a weight shows
            mainly rounding, instead of the noise.
    """

    def __init__(
        self,
        mechanism: Mechanism,
        client: str,
        probe: Probe,
        clipping: Clipping,
        normals: NoiseSource,
        uniforms: NoiseSource,
    ) -> None:
        self._mechanism = mechanism
        self._client = client
        self._normals = normals
        self._model = arrays_of(list_floating(probe.model))
        self._metadata = clipping.to_metadata()
        self._origin = _add_statistics(self._model, self._metadata, mechanism)
        settings = client_settings(mechanism, client)

        def make_trainings(noise: NoiseSource) -> dict[bool, LocalTraining]:
            trainings = {}
            for present, task in make_neighbouring_tasks(probe, mechanism.privacy.adjacency).items():
                # The task exists only in memory. `load` returns it, so the folder `Path()` is a placeholder.
                trainings[present] = LocalTraining(settings, Path(), noise, uniforms, load=partial(_return_task, task))
            return trainings

        self._noisy = make_trainings(normals)
        self._noiseless = make_trainings(np.zeros)

        weights = _flatten(self._origin, like=self._origin)
        float_spacing = np.spacing(np.abs(weights))  # the distance from each weight to the next float64
        noise_sd = mechanism.noise_sd(weights.size)
        if not noise_sd:  # DP-SGD adds its noise during training, so the noise on the uploaded weights is not known
            noise_sd = _compute_step_noise_sd(mechanism)
        difference = self._train_without_noise(present=True) - self._train_without_noise(present=False)
        self.difference = np.where(float_spacing < noise_sd, difference, 0.0)

    def release_update(self, present: bool) -> NDArray[np.float64]:
        """Return the uploaded weights minus the model's, as a vector, with or without the probe's first row."""
        uploaded = _upload(
            self._mechanism, self._client, self._model, self._metadata, self._noisy[present], self._normals
        )
        return _flatten(uploaded, like=self._origin) - _flatten(self._origin, like=self._origin)

    def _train_without_noise(self, present: bool) -> NDArray[np.float64]:
        settings = self._mechanism.settings
        model = layout.dump(self._model, self._metadata)
        agreement = client_settings(self._mechanism, self._client).agreement[0]
        # Train without sampling, because a sample could miss the row in which the two data sets differ.
        full_batch = self._mechanism.whole_step
        assignment = Assignment(
            agreement, settings, round=0, model=model, mechanism=full_batch, checkpointer=NO_CHECKPOINTS
        )
        unchanged = {name: np.zeros_like(tensor) for name, tensor in self._model.items()}  # buffers get no update
        return _flatten({**unchanged, **self._noiseless[present](assignment).difference}, like=self._origin)


def _compute_step_noise_sd(mechanism: Mechanism) -> float:
    """Return the standard deviation of the noise that one full-batch step of DP-SGD would add to each weight."""
    noise = mechanism.sensitivity * mechanism.event.noise_multiplier
    return mechanism.settings.train.learning_rate * noise / mechanism.entry.examples


def _return_task(task: Task, *_: object) -> Task:
    return task


def _flatten(tensors: Mapping[str, NDArray[Any]], like: Mapping[str, NDArray[Any]]) -> NDArray[np.float64]:
    """Return the tensors as one vector, in the order of the names in `like`."""
    return np.concatenate([tensors[name].ravel().astype(np.float64) for name in like])


def _upload(
    mechanism: Mechanism,
    client: str,
    model: Mapping[str, NDArray[Any]],
    metadata: Mapping[str, str],
    learn: Learn,
    normals: NoiseSource,
) -> dict[str, NDArray[Any]]:
    """Run one round of a client from `model`, and return its upload as the parent reads it."""
    settings = mechanism.settings
    parent = MemoryStore(clock=lambda: 0.0)
    initial_model = layout.dump(model, {"federation": settings.name, "round": "0", **metadata})
    parent_rounds.start(parent, settings, initial_model)
    audited_client = make_audited_client(mechanism, client, parent, learn, normals)
    client_rounds.train(audited_client, settings.name, 0)
    upload = parent.read(str(keys.Answer(settings.name, client, round=0)))
    return layout.load(upload)
