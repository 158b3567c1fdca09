"""Extend `SumEvaluator` for the additive model: fit baselines without noise, and personalise the federated model."""

from collections.abc import Sequence
from math import inf
from typing import Self

import numpy as np

from fedbucket.comparisons.baselines.additive import fit_sites_without_noise
from fedbucket.comparisons.baselines.own_models import fit_own_models
from fedbucket.comparisons.evaluators.sums import SumEvaluator
from fedbucket.comparisons.personalization.personalized import Personalized
from fedbucket.learners.prediction.table_model import Predictor
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.model_file import read_model_file
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.tables.rows.columns import Columns


class AdditiveEvaluator(SumEvaluator):
    """The evaluator of the additive model.

    Personalisation ignores the time limit, so that its result does not depend on the machine's speed.
    """

    def _fit_baseline(self, others: Sequence[Self]) -> Predictor | None:
        """Fit this site's and the others' rows without noise, with site effects if the federated model has them."""
        share = self.share_to_pool(others)  # large tables are sampled
        own_models = self.find_own_models() if share == 1 and not others else None
        if own_models and own_models.additive:  # the same fit
            return own_models.additive
        sites = {}
        for each in (self, *others):
            rows = each.site.table_rows.sample_share(share).training
            if len(rows):
                # A study that protects persons weights each of a person's k rows by 1/k. A baseline counts all in full.
                sites[each.id] = Columns(rows.values, weights=np.ones(len(rows)))
        if sites:
            return fit_sites_without_noise(self.table, sites)
        return None

    def personalize(self, data: bytes, seconds: float = inf) -> tuple[Personalized, Predictor]:
        from fedbucket.comparisons.personalization.stacking import personalize_additive  # imports SciPy's optimizers

        return personalize_additive(self._read_federated(data), self.own_models)

    def refit_personalized(self, data: bytes) -> Personalized:
        # Unlike `personalize`, this also fits the held-out rows. The *own models* use only this site's rows.
        from fedbucket.comparisons.personalization.stacking import personalize_additive

        rows, persons = self.read_training_rows(with_held_out=True)
        own_models = fit_own_models(self.table, rows, persons, is_final=True)
        personalized, _ = personalize_additive(self._read_federated(data), own_models)
        return personalized

    def _read_federated(self, data: bytes) -> AdditiveModel:
        name = self.settings.name
        file = read_model_file(data, name)
        if file is None or file.table != self.table:
            raise TaskError(f"the global model of {name} does not have the agreed [table]: run `fedbucket verify`")
        self.kind.load(file, name).require_fitted(name)  # loaded only to reject a model that was never fitted
        return AdditiveModel.from_state(self.table, file.state).at_site(self.id)
