"""Named access to the tensors of an encoder study's global model.

That model is the *head*: a linear classifier of the embeddings, which are vectors of `width` numbers.
"""

from dataclasses import dataclass

from fedbucket.protocol.sums import State
from fedbucket.tables.rows.encoding import Floats


@dataclass(frozen=True)
class HeadState:
    """A read-only view of the learner's state. The tensors' names are part of the stored format."""

    tensors: State

    @property
    def centre(self) -> Floats:
        """The mean of the normalised embeddings, shape (width,)."""
        return self.tensors["model.centre"]

    @property
    def directions(self) -> Floats:
        """The directions that whitening damps, shape (width, rank)."""
        return self.tensors["model.directions"]

    @property
    def damping(self) -> Floats:
        """The share of each direction that whitening removes, shape (rank,)."""
        return self.tensors["model.damping"]

    @property
    def weights(self) -> Floats:
        """The classifier's weights, with the intercepts in the last row, shape (width + 1, classes)."""
        return self.tensors["model.weights"]

    @property
    def velocity(self) -> Floats:
        """The last change of the weights, for momentum."""
        return self.tensors["fit.velocity"]

    @property
    def fitted_rounds(self) -> float:
        """The number of fitting rounds that have changed the weights."""
        return float(self.tensors["model.fitted_rounds"][0])

    @property
    def estimated_rows(self) -> float:
        """The estimated number of training rows at all sites."""
        return float(self.tensors["fit.rows"][0])

    @property
    def log_scale(self) -> float:
        """The logarithm of the factor that calibrates the scores."""
        return float(self.tensors["model.log_scale"][0])

    @property
    def log_scale_variance(self) -> float:
        """The variance of the estimate `log_scale`, which a Kalman filter updates from round to round."""
        return float(self.tensors["calibrate.variance"][0])

    @property
    def bias(self) -> Floats:
        """The offsets that calibrate the scores, shape (classes,)."""
        return self.tensors["model.bias"]

    @property
    def is_evaluated(self) -> bool:
        """Whether an evaluation round has completed."""
        return bool(self.tensors["evaluation.completed"][0])
