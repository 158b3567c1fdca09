"""Why the final model of a regression has no estimates, so that a failed fit does not look like success."""

from fedbucket.exchange import keys
from fedbucket.exchange.settings import FederationSettings
from fedbucket.exchange.stores import ANY_SIZE, Store
from fedbucket.exchange.weights import layout
from fedbucket.learners.plans import learner_of


def find_fit_problem(store: Store, settings: FederationSettings, round_: int) -> str | None:
    """Return the problem of a model that was fitted at least once; None if it has none, or is no regression."""
    if settings.table is None or not settings.table.is_regression or not round_:
        return None
    from fedbucket.learners.regression.estimates import describe_problem  # other federations do not load these
    from fedbucket.learners.regression.model import RegressionModel

    state = layout.load(store.read(str(keys.Model(settings.name, round_)), limit=ANY_SIZE))
    model = RegressionModel(settings.table, learner_of(settings).sanitize(state))
    return describe_problem(model) if model.fitted_rounds else None
