"""The interface to a site's work with models outside the rounds: scoring, baselines and personalising.

A site's *own models* are two local-only models that it can fit to a table, whatever the study's kind: an additive model
and boosted trees. They serve as baselines and for personalisation.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import cached_property
from math import inf
from typing import TYPE_CHECKING, Generic, Self, TypeVar

from fedbucket.comparisons.cross_validation import Indices
from fedbucket.comparisons.personalization.personalized import Personalized
from fedbucket.comparisons.site_calibration import Miscalibration
from fedbucket.learners.kind import ModelKind
from fedbucket.learners.prediction.table_model import Predictor
from fedbucket.learners.results.scores import ConstantScores, Scores
from fedbucket.learners.site import Site
from fedbucket.protocol.errors import TaskError, TooFewRows
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import TrainSettings
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.training_rows import read_training_rows

if TYPE_CHECKING:
    from fedbucket.comparisons.baselines.own_models import OwnModels

Model = TypeVar("Model")


class Evaluator(ABC, Generic[Model]):
    """Scores and fits models on the data of one `Site`. Nothing leaves the site, and no privacy budget is charged.

    `Model` is the kind's own type for a fitted model. The argument `test` names a common test set to use instead of the
    site's held-out rows. Methods raise TaskError for problems that the user must fix.
    """

    def __init__(self, kind: ModelKind, site: Site) -> None:
        self.kind = kind
        self.site = site
        self.settings = site.settings
        self.id = site.id

    @abstractmethod
    def check_test_set(self, test: str) -> None:
        """Raise TaskError if models could not be evaluated on `test`."""

    def list_run_notices(self, model: Model, test: str | None) -> list[Notice]:
        """Return the warnings for a local run's result that this site's checks and exact scores give."""
        return []

    def list_similarity_notices(self, test: str | None = None) -> list[Notice]:
        """Return a warning if the test set, or else the site's own examples, seem to repeat persons. It is not sent."""
        return []

    @property
    def compares_personalized(self) -> bool:
        """Whether a local run scores this site's personalised model, if its kind of model has one."""
        return True

    def list_held_out_notices(self, model: Model) -> list[Notice]:
        """Return the warnings for a local run's result that concern only this site. They do not name it."""
        return []

    @abstractmethod
    def open_model(self, data: bytes) -> Model | None:
        """Load a model from a file's content. Returns None if the model cannot predict yet.

        The next call may overwrite the returned model.
        """

    @abstractmethod
    def score(self, model: Model, test: str | None = None) -> Scores | None:
        """Return the model's metrics and the data for their intervals; None without rows to score."""

    def check_calibration(self, model: Model) -> Miscalibration | None:
        """Return a significant bias of the mean prediction on the site's rows; None if there is no known bias."""
        return None

    def score_own_rows(self, model: Model) -> Scores | None:
        """Return the scores on all of the site's rows, for a study without held-out rows."""
        return self.score(model, self.site.source)

    def measure(self, model: Model, test: str) -> Metrics:
        """Return the model's metrics without intervals. A local run calls this after every round."""
        scores = self.score(model, test)
        return scores.metrics if scores else {}

    def score_constant(self, others: Sequence[Self] = (), test: str | None = None) -> ConstantScores | None:
        """Score a constant prediction, fitted to the training rows of this site and `others`.

        Returns None if the kind has no constant baseline, or if there are no rows to score.
        """
        return None

    def fit_rival(
        self,
        initial: bytes | None = None,
        others: Sequence[Self] = (),
        seconds: float = inf,
        train: TrainSettings | None = None,
    ) -> tuple[Model | None, bool]:
        """Return the local-only model or, with `others`, the pooled one, and whether it reached its limit of work.

        The model is None for a kind without baselines. The fit has no noise and gives every row its full weight. It
        stops at convergence, or after the work of about `seconds` on one core. The result never depends on a clock.

        Args:
            initial: global model 0, for a kind whose baselines start from the study's initial weights.
            train: how to train it, for a kind that reads `[train]`; None lets the kind choose.
        """
        return self._fit_baseline(others), False

    def _fit_baseline(self, others: Sequence[Self]) -> Model | None:
        """Return the model of `fit_rival`, for a kind whose fit has no options and no limit of work."""
        return None

    @property
    def has_own_models(self) -> bool:
        """Whether fedbucket reads the site's inputs as columns, so that other table models can be fitted to them."""
        return self.site.schema is not None and bool(self.site.schema.features)

    @cached_property
    def own_models(self) -> "OwnModels":
        """The additive model and the boosted trees, fitted to the site's training rows; raises TooFewRows."""
        from fedbucket.comparisons.baselines.own_models import fit_own_models  # only tables need it

        assert self.site.schema is not None, "the caller must check has_own_models first"
        return fit_own_models(self.site.schema, *self.read_training_rows())

    def find_own_models(self) -> "OwnModels | None":
        """Return `own_models`; None without a table, or with too few rows."""
        try:
            return self.own_models if self.has_own_models else None
        except TooFewRows:
            return None

    def read_training_rows(self, with_held_out: bool = False) -> tuple[Columns, Indices]:
        """Return the training rows of the site's table, and the index of each row's person."""
        assert self.site.schema is not None, "the caller must check has_own_models first"
        key = self._find_holdout_key()
        person = self.site.access.client.person
        return read_training_rows(self.site.source, self.site.schema, key, person, with_held_out=with_held_out)

    @property
    def sampled_share(self) -> float:
        """The share of the rows that the site's own models and personalisation use: below 1 for a large table."""
        return 1.0

    def share_to_pool(self, others: Sequence[Self]) -> float:
        """Return the share of each site's rows that is sampled to fit the pooled model of this site and `others`."""
        return 1.0

    def read_pooled_rows(self, others: Sequence[Self]) -> list[tuple[Columns, Indices]]:
        """Return the training rows and persons of this site and each of `others`, sampled at `share_to_pool`."""
        return [each.read_training_rows() for each in (self, *others)]

    def _find_holdout_key(self) -> bytes:
        """Return the key that selects the held-out rows. A kind whose split uses a key overrides this."""
        return b""

    def score_predictor(self, model: Predictor, test: str | None = None) -> Scores | None:
        """Score another kind of table model, such as one of the own models, on the same rows and metrics as `score`."""
        return None

    def personalize(self, data: bytes, seconds: float = inf) -> tuple[Personalized, Model]:
        """Adapt the global model in `data` to the site's training rows; raises TooFewRows.

        Returns the adapted model twice: as tensors to save, and in the form that `score` takes.
        """
        raise TaskError(f"the model of {self.settings.name} cannot be personalised")

    def refit_personalized(self, data: bytes) -> Personalized | None:
        """Personalise again, including the held-out rows; None if the kind keeps the model of `personalize`."""
        return None

    def measure_gradient_norms(self, data: bytes, max_examples: int) -> list[float]:
        """Return the exact gradient norms of up to `max_examples` training examples, under the model in `data`.

        The list is empty for a kind that is not trained on per-example gradients.
        """
        return []
