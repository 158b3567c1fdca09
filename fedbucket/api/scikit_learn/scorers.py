"""Scorers of scikit-learn that predict each row for its own site."""

from collections.abc import Callable
from functools import partial, update_wrapper
from typing import Any

from sklearn.metrics import get_scorer
from sklearn.utils.metadata_routing import MetadataRequest

from fedbucket.protocol.errors import UnusableInput


class SiteScorer:
    """A scorer that passes `sites` to the estimator's predictions. An ordinary scorer predicts for an average site.

    Args:
        scoring: the name of a scorer of scikit-learn, or the result of `make_scorer`.

    Example:
        sklearn.set_config(enable_metadata_routing=True)
        cross_val_score(model, X, y, params={"sites": frame.hospital}, scoring=fedbucket.SiteScorer("roc_auc"))
    """

    __module__ = "fedbucket"  # the name in a pickle

    def __init__(self, scoring: str | Callable[..., float]) -> None:
        self._scoring = scoring
        self._scorer = get_scorer(scoring)

    def __repr__(self) -> str:
        return f"SiteScorer({self._scoring!r})"

    def __call__(self, estimator: Any, X: Any, y: Any, sites: Any = None) -> float:  # noqa: N803
        """Return the score; raises UnusableInput without `sites`."""
        if sites is None:
            raise UnusableInput(
                "sites: expected each row's site: call sklearn.set_config(enable_metadata_routing=True), "
                'and pass params={"sites": …}'
            )
        return float(self._scorer(_AtSites(estimator, sites), X, y))

    def get_metadata_routing(self) -> MetadataRequest:
        """Return the request for `sites`, which scikit-learn reads."""
        request = MetadataRequest(owner=type(self).__name__)
        request.score.add_request(param="sites", alias=True)  # True requests it under its own name
        return request


class _AtSites:
    """An estimator whose predictions are for the given sites."""

    def __init__(self, estimator: Any, sites: Any) -> None:
        self._estimator = estimator
        self._sites = sites

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._estimator, name)
        if name in ("predict", "predict_proba"):
            # scikit-learn's scorers read the method's `__name__`, which a bare `partial` lacks.
            return update_wrapper(partial(attribute, sites=self._sites), attribute)
        return attribute
