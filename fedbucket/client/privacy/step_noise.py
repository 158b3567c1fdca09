"""Compare the noise of DP-SGD with the largest possible gradient, using only the settings."""

import math
from collections.abc import Collection
from dataclasses import dataclass

from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.mechanisms.dp_sgd import DpSgdMechanism
from fedbucket.protocol.notices import Notice, list_warning_texts
from fedbucket.protocol.settings import FederationSettings

PRETRAINED_REMEDY = (
    "Instead of a whole pretrained model, train an adapter, or only a classifier's head and the normalisation layers. "
    "For text, try the adapter first."
)
# Rules of thumb for warnings. A model that passes them can still be poor, because the mean gradient is usually much
# shorter than the clip norm.
_MIN_SIGNAL_TO_NOISE = 0.5
_USUAL_GRADIENT_NORM = 10.0  # an example's gradient seldom exceeds it, so a larger clip norm mostly adds noise
_MAX_DRIFT = 1.0  # the limit on `StepNoise.drift`; most weights of a network are well below 1


@dataclass(frozen=True)
class StepNoise:
    """The noise of DP-SGD in the average over all clients.

    Attributes:
        multiplier: z: each client adds noise with the standard deviation zC to its sum of clipped gradients.
        clip_norm: C, the bound on each example's gradient.
        steps: T, the number of steps in all rounds together.
        clients: K, the number of clients that train in a round.
        batch: the expected number of examples in a step, over these clients together.
        step_size: the effective learning rate, including momentum; None with Adam, or if it is unknown.

    Example:
        >>> StepNoise(multiplier=2.0, clip_norm=1.0, steps=100, clients=4, batch=400).sd
        0.01
    """

    multiplier: float
    clip_norm: float
    steps: int
    clients: int
    batch: float
    step_size: float | None = None

    @property
    def sd(self) -> float:
        """The standard deviation of the noise on one weight's mean gradient in a step: zC√K / batch."""
        return self.multiplier * self.clip_norm * math.sqrt(self.clients) / self.batch

    @property
    def drift(self) -> float | None:
        """The standard deviation by which the noise of all steps moves a weight, if no gradient pulls it back."""
        if self.step_size is None:
            return None
        return self.step_size * self.sd * math.sqrt(self.steps)

    def signal_to_noise(self, dimension: int) -> float:
        """Return the largest possible norm of all steps' summed gradients, divided by the norm of their noise.

        For d = `dimension` weights, this is TC / (sd·√(Td)), which simplifies to C·√(T/d) / sd.
        """
        return self.clip_norm * math.sqrt(self.steps / dimension) / self.sd

    def describe(self, dimension: int) -> str:
        """Return the size of the noise on `dimension` weights, in words."""
        noise_norm = self.sd * math.sqrt(dimension)
        return (
            f"DP-SGD takes {self.steps:,} steps with the noise multiplier z = {self.multiplier:.3g}. On {dimension:,} "
            f"weights the noise in a step's mean gradient has an L2 norm of about {noise_norm:.3g} "
            f"({self.sd:.2g} per weight); the gradient itself has a norm of at most {self.clip_norm:g}."
        )

    def list_notices(self, dimension: int | None) -> list[Notice]:
        """Return a warning for each reason why the noise will probably spoil a model with `dimension` weights.

        If `dimension` is unknown (None), only the drift is checked.
        """
        notices = []
        sentence = "The noise will probably swamp the signal."
        ratio = self.signal_to_noise(dimension) if dimension else math.inf
        # `ratio` assumes gradients as large as the clip norm, which a generous clip norm makes too optimistic.
        ratio_for_usual_gradients = ratio * _USUAL_GRADIENT_NORM / self.clip_norm
        if ratio < _MIN_SIGNAL_TO_NOISE:
            detail = f"Over all steps, the noise is at least {1 / ratio:.2g} times as large."
            remedy = f"Train fewer weights, or use more examples or a larger ε. {PRETRAINED_REMEDY}"
            notices.append(Notice("excess-noise", sentence, detail, remedy))
        elif ratio_for_usual_gradients < _MIN_SIGNAL_TO_NOISE:
            detail = f"The noise grows with the clip norm, and few gradients reach a norm of {self.clip_norm:g}."
            remedy = "Lower the clip norm, for example to 1."
            notices.append(Notice("excess-noise", sentence, detail, remedy))
        if self.drift is not None and self.drift > _MAX_DRIFT:
            detail = f"The noise alone moves each weight by about {self.drift:.3g}."
            remedy = "Lower the clip norm or the learning rate."
            notices.append(Notice("excess-noise", "The noise will probably swamp the model.", detail, remedy))
        return notices

    def list_warnings(self, dimension: int | None) -> list[str]:
        """Return the texts of `list_notices`."""
        return list_warning_texts(self.list_notices(dimension))


def find_step_noise(settings: FederationSettings, outsiders: Collection[str] = ()) -> StepNoise | None:
    """Return the noise of a federation that trains with DP-SGD; None for any other."""
    if settings.uses_sums:  # such as a regression, which is fitted from sums over all rows
        return None
    mechanism = mechanism_of(settings, settings.roster[0])
    if not isinstance(mechanism, DpSgdMechanism):
        return None

    event = mechanism.event
    train = settings.train
    sizes = [entry.examples for entry in settings.client if entry.id not in outsiders]
    clients_per_round = min(settings.clients_per_round, len(sizes))
    examples_per_round = sum(sizes) * clients_per_round / len(sizes)
    rates = [train.for_round(round_, settings.rounds).learning_rate for round_ in range(settings.rounds)]
    typical_rate = math.hypot(*rates) / math.sqrt(len(rates))  # root mean square, as the steps' variances add up
    step_size = None
    if train.optimizer == "sgd":
        step_size = typical_rate / (1 - train.momentum)  # momentum m applies each gradient 1 + m + m² + … times
    return StepNoise(
        multiplier=event.noise_multiplier,
        clip_norm=mechanism.privacy.clip_norm,
        steps=event.steps * settings.rounds,
        clients=clients_per_round,
        batch=event.sampling_probability * examples_per_round,
        step_size=step_size,
    )
