"""`fedbucket privacy audit`: two neighbouring worlds, and what uploads through the production path tell of them.

Canaries: in one world the canary is the difference that is released, in the other there is none (or its opposite,
where the unit is replaced). This tries the noise, at the very limit that the claim has for one unit.

Training, for unit example: a client trains on neighbouring data, one row less or another, from weights that a hostile
parent would choose (`learners.neural.audit_probes`). This tries the limit itself: whether a row moves what is released
by no more than is claimed. The weights are those, of many, under which the worlds lie furthest apart. The
general path has a game of its own, with models that try to remember a row.

The update is read back from the parent bucket, as the parent would read it. Its score is its inner product with the
difference of the worlds, which is their likelihood ratio.
"""

import logging
from collections.abc import Callable, Mapping
from functools import partial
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
from fedbucket.client.privacy.noise import Source
from fedbucket.client.update import Learned
from fedbucket.learners.neural.local_training import LocalTraining
from fedbucket.learners.neural.privacy.audit_probes import Probe, neighbours, one_thread, probes, stateful_probes
from fedbucket.learners.neural.task import Task
from fedbucket.learners.neural.weights import arrays_of, list_floating
from fedbucket.protocol import keys
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.studies.audit.players import client_settings, player
from fedbucket.studies.audit.result import Audited

log = logging.getLogger(__name__)

_DIMENSION = 64  # the guarantee does not depend on it; small is fast
_ROWS = 128  # of the data that probes are trained on
_GENERAL_ROWS = 32  # on the general path, which takes longer per row
_PROBES = 24  # tried before the game
_TRAININGS = 100  # in each world, at least: fewer could refute little at a confidence of 99.99 %
_BEYOND = 10.0  # a canary that is clipped is sent this many times as long


def audit_round(
    settings: FederationSettings, client: str, trials: int, confidence: float, normals: Source, uniforms: Source
) -> Audited:
    """Audit one round of a client of the federation.

    Args:
        trials: runs in each of the two worlds with a canary; a tenth of them, but at least 100, train.
        confidence: with which all bounds hold together; half of the rest goes to the canaries.
        normals: where the mechanism's noise comes from.
        uniforms: where training's own secrets come from.

    Raises:
        SettingsError: the federation has no mechanism, or no such client.
    """
    mechanism = mechanism_of(settings, client)
    if mechanism is None:
        raise SettingsError(settings.name, ['privacy.mechanism: expected one that adds noise, got "none"'])
    each = (1 + confidence) / 2
    delta = mechanism.privacy.delta
    found = None
    single = mechanism.canary_norm is not None
    if not single:
        log.info("the steps sample their examples: there is no single release to test with canaries")
    elif settings.secure_aggregation is None:
        found = audit(_canaries(mechanism, client, normals), trials, delta, each)
    else:
        from fedbucket.studies.audit.masked import audit_sum  # here and not above: few federations need its library

        found = audit_sum(mechanism, client, trials, each, normals)
    trained = None
    general = None
    trainings = max(_TRAININGS, trials // 10)
    if _trains_networks(mechanism):
        with one_thread():
            hostile = list(probes(_ROWS, _PROBES, seed=int(uniforms(1)[0] * 2.0**53)))
            games = (
                _training(mechanism, client, chosen, normals, uniforms)
                for chosen in (hostile, list(stateful_probes(_GENERAL_ROWS)))
            )
            trained, general = (audit(game, trainings, delta, (1 + each) / 2, gaussian=single) for game in games)
    claimed = epsilon([mechanism.event], delta)
    alone = epsilon_without_masks([mechanism.event], delta)
    return Audited(
        mechanism.privacy.unit,
        mechanism.privacy.adjacency,
        delta,
        claimed,
        confidence,
        found,
        trained,
        trainings,
        alone,
        trained_general=general,
    )


def _canaries(mechanism: Mechanism, client: str, normals: Source) -> Callable[[bool], float]:
    assert mechanism.canary_norm is not None, "there is a single release to try"
    canary = np.zeros(_DIMENSION)
    canary[0] = _length(mechanism, mechanism.canary_norm)
    if mechanism.privacy.adjacency == "replace-one":
        absent = -canary
    else:
        absent = np.zeros(_DIMENSION)
    model = {"weights": np.zeros(_DIMENSION)}

    def play(present: bool) -> float:
        learned = Learned({"weights": canary if present else absent})
        return float(_upload(mechanism, client, model, lambda _: learned, normals)["weights"] @ canary)

    return play


def _length(mechanism: Mechanism, norm: float) -> float:
    """Return the norm of the canary: the most that one unit can move, or far more where clipping is to hold it."""
    if mechanism.privacy.unit == "client":
        return _BEYOND * norm
    return norm


def _trains_networks(mechanism: Mechanism) -> bool:
    """Return whether any model can be trained. Several steps with noise on their result take one convex model only."""
    one_step = mechanism.settings.train.local_epochs == 1 or mechanism.canary_norm is None
    return mechanism.privacy.unit == "example" and one_step


def _training(
    mechanism: Mechanism, client: str, chosen: list[Probe], normals: Source, uniforms: Source
) -> Callable[[bool], float]:
    """Return the game under the probe that separates the two worlds most, as an attacker finds it beforehand."""
    mechanism = _on_few_rows(mechanism, client, len(chosen[0].inputs))
    worlds = [_World(mechanism, client, probe, normals, uniforms) for probe in chosen]
    found = max(worlds, key=lambda world: np.linalg.norm(world.apart))
    return lambda present: float(found.released(present) @ found.apart)


def _on_few_rows(mechanism: Mechanism, client: str, rows: int) -> Mechanism:
    """Return the mechanism as it is for a client with few rows: z, and so what is claimed, does not depend on them."""
    roster = tuple(entry.model_copy(update={"examples": rows, "key": None}) for entry in mechanism.settings.client)
    # Masks change nothing of what is learned, and one update is all that training is tried by.
    settings = mechanism.settings.model_copy(update={"client": roster, "secure_aggregation": None})
    found = mechanism_of(FederationSettings.from_bytes(settings.to_bytes(), settings.name), client)
    assert found is not None, "the federation has a mechanism"
    return found


class _World:
    """A probe, and the two neighbouring data sets on which it is trained.

    Attributes:
        apart: the difference of what is learned in the two worlds, flat; 0 where a weight is so large that an upload
            rounds it off.
    """

    def __init__(self, mechanism: Mechanism, client: str, probe: Probe, normals: Source, uniforms: Source) -> None:
        self._mechanism = mechanism
        self._client = client
        self._normals = normals
        self._model = arrays_of(list_floating(probe.model))
        own = client_settings(mechanism, client)
        learns = {
            source: {
                present: LocalTraining(own, Path(), source, uniforms, load=partial(_given, task))
                for present, task in neighbours(probe, mechanism.privacy.adjacency).items()
            }
            for source in (normals, np.zeros)  # the latter for `apart`, which is without noise
        }
        self._learns = learns[normals]
        self._noiseless = learns[np.zeros]
        spacing = np.spacing(np.abs(_flat(self._model, self._model)))
        seen = spacing < (mechanism.noise_sd(spacing.size) or _noise_of_a_step(mechanism))
        self.apart = np.where(seen, self._learned(True) - self._learned(False), 0.0)

    def released(self, present: bool) -> NDArray[np.float64]:
        """Return what an upload adds to the model, flat."""
        uploaded = _upload(self._mechanism, self._client, self._model, self._learns[present], self._normals)
        return _flat(uploaded, self._model) - _flat(self._model, self._model)

    def _learned(self, present: bool) -> NDArray[np.float64]:
        settings = self._mechanism.settings
        model = layout.dump(self._model, {})
        agreement = client_settings(self._mechanism, self._client).agreement[0]
        assignment = Assignment(agreement, settings, 0, model, self._mechanism.whole_step, NO_CHECKPOINTS)
        return _flat(self._noiseless[present](assignment).difference, self._model)


def _noise_of_a_step(mechanism: Mechanism) -> float:
    """Return the sd that one whole step of DP-SGD would add to each weight."""
    noise = mechanism.sensitivity * mechanism.event.noise_multiplier
    return mechanism.settings.train.learning_rate * noise / mechanism.entry.examples


def _given(task: Task, *_: object) -> Task:
    return task


def _flat(tensors: Mapping[str, NDArray[Any]], like: Mapping[str, NDArray[Any]]) -> NDArray[np.float64]:
    return np.concatenate([tensors[name].ravel().astype(np.float64) for name in like])


def _upload(
    mechanism: Mechanism, client: str, model: Mapping[str, NDArray[Any]], learn: Learn, normals: Source
) -> dict[str, NDArray[Any]]:
    """Return what the parent reads of one round in which the client learned from `model`."""
    settings = mechanism.settings
    parent = MemoryStore(lambda: 0.0)
    parent_rounds.start(parent, settings, layout.dump(model, {"federation": settings.name, "round": "0"}))
    client_rounds.train(player(mechanism, client, parent, learn, normals), settings.name, 0)
    return layout.load(parent.read(str(keys.Answer(settings.name, client, 0))))
