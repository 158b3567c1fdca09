"""A fitted regression that is loaded from a model file, with its predictions and its table of coefficients."""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.prediction.explanation import Explanation
from fedbucket.learners.prediction.frames import open_as_file
from fedbucket.learners.prediction.input_check import InputCheck, UsualShares
from fedbucket.learners.prediction.table_model import TableModel, check_tensors
from fedbucket.protocol.errors import InvalidTensorFile, TaskError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.notices import Notice
from fedbucket.table_models.regression.attendance import read_attendance
from fedbucket.table_models.regression.coefficients import OTHER_UNIT, Estimates
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.estimates import describe_problem, estimate
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.other_units import find_other_units
from fedbucket.table_models.regression.output.notes import list_warnings
from fedbucket.table_models.regression.outsiders import Outsiders, leave_out
from fedbucket.table_models.regression.private_fit.count_total import has_uncertain_total, is_private_count
from fedbucket.table_models.regression.private_fit.responses import BoundedResponses
from fedbucket.table_models.regression.private_fit.state import ClippedState
from fedbucket.table_models.regression.state import RegressionState
from fedbucket.table_models.regression.status import FitStatus, Withheld, model_tensors
from fedbucket.table_models.regression.unscorable import find_unscorable, needs_site
from fedbucket.table_models.sums.ranges import read_learned_ranges
from fedbucket.tables.formats.made_up import has_marker
from fedbucket.tables.formats.sources import read_names, with_reading
from fedbucket.tables.rows.columns import Columns, Parsed, read_split
from fedbucket.tables.rows.encoding import Floats, range_ends
from fedbucket.wording import make_id

if TYPE_CHECKING:
    from fedbucket.learners.prediction.onnx_graph import Graph

# The quantity that a coefficient changes, by family. A survival model has the family None.
_EFFECT_SCALES: dict[str | None, Literal["odds", "hazard", "rate", "value"]] = {
    "binomial": "odds",
    "poisson": "rate",
    "gaussian": "value",
    None: "hazard",
}
_HIDDEN_TAIL_SHARE = 0.1  # of the rows, which the noise can leave outside a learned range
_SOME_SHRUNK = "The privacy noise hides some coefficients, so they are shrunk towards no effect."
_ALL_SHRUNK = "The privacy noise is large for these rows, so the coefficients are shrunk and have no intervals."
_SHRUNK_REMEDY = (
    "Validate the model before you use it. In a new study, remove levels without rows and collinear terms, or fit the "
    "default prediction model instead."
)
_DRIFTED_NOTICE = Notice(
    "miscalibrated",
    "The model cannot predict: by the study's own sums, its predictions may well be far too high or too low.",
    "That happens with few persons or events, with loose bounds or a very long tail, if a level has no rows, or if "
    "terms are collinear. Any reported intervals still hold.",
    "Repeat the study with more rows, with tighter bounds or without such terms, or fit the default prediction model.",
)
_UNSETTLED_NOTICE = Notice(
    "not-converged", "The fit did not converge, or lost its last rounds, so the predictions may be far off."
)
_MEAN_SITE_NOTICE = Notice(
    "mean-intercept",
    "The predictions take the mean of the sites' intercepts.",
    remedy="To use your own site's intercept, pass --client, or call at_site.",
)
_NO_AVERAGE_SITE = (
    "The model cannot predict for the average site, because an input cannot be separated from site. Name one of its "
    "sites for every row: in a column of the table, with --client, or with at_site in Python."
)


@dataclass(frozen=True, eq=False, repr=False)
class RegressionTableModel(TableModel):
    """The `TableModel` of `table.model = "glm"` and `"survival"`.

    Attributes:
        horizon: a survival model predicts the risk of an event by this time. With None, it predicts hazard ratios.
        outsiders: the members that the study started without.
    """

    predictor: RegressionModel
    horizon: float | None = None
    outsiders: tuple[str, ...] = ()

    @property
    def classes(self) -> tuple[str, ...]:
        if self.table.survival:
            return ()
        return self.table.output_classes

    @property
    def prediction_name(self) -> str:
        if self.table.survival is None:
            return "prediction"
        if self.predictor.cumulative_hazard is None:  # no horizon has been chosen
            return "hazard_ratio"
        return "risk"

    @property
    def ranges(self) -> dict[str, tuple[float, float]]:
        return self.predictor.ranges

    @property
    def known_ranges(self) -> dict[str, tuple[float, float]]:
        ranges = read_learned_ranges(self.predictor.state, self.table.unscaled)
        ranges.pop(self.table.exposure or "", None)  # any exposure is valid, such as 1 to predict a rate
        for name, column in self.table.features.items():
            if getattr(column, "range", None):
                ranges[name] = range_ends(column)
            elif getattr(column, "plausible", None):
                ranges.setdefault(name, column.plausible)
        return ranges

    def _list_usual_shares(self) -> UsualShares:
        learned = read_learned_ranges(self.predictor.state, self.table.unscaled)
        tails = {(name, "outside"): _HIDDEN_TAIL_SHARE for name in learned if not self.table.features[name].range}
        return {**super()._list_usual_shares(), **tails}

    @property
    def estimates(self) -> Estimates:
        return estimate(self.predictor)

    @property
    def problem(self) -> str | None:
        if self.is_fitted:
            return describe_problem(self.predictor)
        return None

    @property
    def results(self) -> dict[str, Any]:
        notices = list(list_warnings(self.predictor))
        if _DRIFTED_NOTICE in self.notices:
            notices.append(_DRIFTED_NOTICE)
        return {
            "regression": self.estimates.model_dump(mode="json"),
            "notices": [notice.to_json() for notice in notices],
        }

    @property
    def required_inputs(self) -> tuple[str, ...]:
        required = []
        for name, column in self.table.features.items():
            accepts_missing = getattr(column, "missing", None) is not None
            if not accepts_missing:
                required.append(name)
        return tuple(required)

    @property
    def needs_own_rows(self) -> bool:
        # A private survival model includes its baseline hazard. Without noise, it is a Cox model, whose baseline hazard
        # must come from the site's own rows.
        return not self.predictor.is_noised

    @property
    def averages(self) -> tuple[float, ...] | None:
        """The study's average risk by the horizon, or each class's share of its rows; None if neither is known."""
        estimates = self.estimates
        if self.table.survival is not None:
            return _find_average_risk(estimates, self.horizon)
        if not self.classes or estimates.cases is None or estimates.rows is None:
            return None
        if not 0 < estimates.cases < estimates.rows:
            return None
        case_share = estimates.cases / estimates.rows
        other_share = 1 - case_share
        return tuple(case_share if level == self.outcome_class else other_share for level in self.classes)

    @cached_property
    def _other_units(self) -> list[str]:
        if not self.is_fitted or self.problem:
            return []
        return find_other_units(self.predictor)

    def require_sound_predictions(self) -> None:
        if self.predictor.status == FitStatus.SEPARATED:
            raise TaskError("The model cannot predict, because a term has no finite estimate. Merge rare levels.")
        if self._other_units:
            raise TaskError(f"The model cannot predict, because of {self._other_units[0]!r}: {OTHER_UNIT}.")
        if _DRIFTED_NOTICE in self.notices:
            raise TaskError(str(_DRIFTED_NOTICE))

    def score_parsed(self, parsed: Parsed, check: InputCheck) -> Floats:
        if check.site_column is None and needs_site(self.predictor):
            raise TaskError(_NO_AVERAGE_SITE)
        outputs = super().score_parsed(parsed, check)
        if is_private_count(self.predictor):
            bounded = BoundedResponses(self.predictor.design)
            outputs = bounded.limit_counts(self.predictor.state, parsed, outputs[:, 0])[:, None]
        is_unscored = np.zeros(len(outputs), np.bool_)
        for reason, is_affected in find_unscorable(self.predictor, parsed):
            check.add_unscored([reason] * int(np.count_nonzero(is_affected & ~is_unscored)))
            is_unscored |= is_affected
        return np.where(is_unscored[:, None], np.nan, outputs)

    def explain_row(self, row: Parsed) -> Explanation:
        self.require_sound_predictions()
        family = self.table.family
        if family == "gaussian":  # the fit standardised the target, so convert the effects back to its unit
            target_scale = self.predictor.tensors.target_scale
        else:
            target_scale = 1.0
        terms = {columns: (target_scale * effect,) for columns, effect in self.predictor.split_linear(row).items()}
        return Explanation(_EFFECT_SCALES[family], "a typical number, or the reference level", terms)

    def at_horizon(self, horizon: float, own_rows: Any = None) -> TableModel:
        if own_rows is None or not self.needs_own_rows:
            return self.with_baseline(horizon, rows=None)
        with open_as_file(own_rows, "own_rows") as file:
            path = with_reading(file, self.reading_version)
            is_made_up = self.table.made_up and has_marker(read_names(path))  # a rehearsal's model reads real rows too
            table = self.table.model_copy(update={"made_up": is_made_up})
            return self.with_baseline(horizon, read_split(path, table).training)

    def with_baseline(self, horizon: float, rows: Columns | None) -> TableModel:
        return replace(self, predictor=self.predictor.at_horizon(horizon, rows), horizon=horizon)

    @property
    def site(self) -> str | None:
        return self.predictor.site

    def at_site(self, client: str) -> TableModel:
        """Return the model with a site's own intercept. An unknown site gets the mean of the sites' intercepts."""
        if client not in self.predictor.design.sites:
            client = make_id(str(client))  # accept the name from which the client's id was made
        is_known = client in self.predictor.design.sites
        is_outsider = client in self.outsiders and bool(self.predictor.design.sites)
        if not is_known and not is_outsider and self.predictor.site is None:  # it predicts for the average site
            return self

        notices = [notice for notice in self.notices if notice.code != _MEAN_SITE_NOTICE.code]
        if is_outsider:
            sentence = f"The model was fitted without rows of {client} and predicts for the average site."
            notices.append(Notice("mean-intercept", sentence, remedy="Validate it on that site's rows first."))
        elif not is_known:
            notices.append(_MEAN_SITE_NOTICE)
        site = client if is_known else None
        # `warnings` repeats the notices as text. Clear it, or `__post_init__` would restore the removed notice from it.
        return replace(self, predictor=replace(self.predictor, site=site), notices=tuple(notices), warnings=())

    def decide(self, outputs: Floats) -> NDArray[Any]:
        """Return the predictions. A row that cannot be scored gets the class ""."""
        predictions = super().decide(outputs)
        if self.classes:
            return np.where(np.isnan(outputs[:, 0]), "", predictions)
        return predictions

    def add_onnx_scores(self, graph: "Graph", parsed: dict[str, str]) -> str:
        raise TaskError(f'a "{self.table.model}" model has no ONNX form: `export --to csv` writes its coefficients')


def _find_average_risk(estimates: Estimates, horizon: float | None) -> tuple[float] | None:
    """Return the risk of an event by `horizon`, averaged over all rows.

    Returns None unless every group's survival curve has a point at that time, and the curves include all sites.
    """
    if estimates.missing_from_curves is not None:
        return None
    survival = {point.group: point.survival for point in estimates.curves if point.time == horizon}
    group_sizes = {group: count for group, count in estimates.curve_rows.items() if count > 0}
    every_group_has_estimate = bool(group_sizes) and group_sizes.keys() <= survival.keys()
    if not every_group_has_estimate:
        return None
    survivors = sum(count * survival[group] for group, count in group_sizes.items())
    return (1 - survivors / sum(group_sizes.values()),)


def _has_shrunk_slopes(model: RegressionModel) -> bool:
    """Return whether a private fit has withheld a slope's interval. It then also shrinks that slope."""
    _intercept, *slopes = model.withheld  # why each term has no interval, or `GIVEN` if it has one
    return model.is_noised and any(reason != Withheld.GIVEN for reason in slopes)


def _describe_shrinkage(model: RegressionModel, sentence: str) -> Notice:
    if ClippedState(model.state).level.rounds:
        detail = "The predictions are right on average, but can understate the differences between rows."
    else:
        detail = "The predictions can be far too high or too low."
    return Notice("excess-noise", sentence, detail, _SHRUNK_REMEDY)


def load_regression(file: TableModelFile, source: str) -> RegressionTableModel:
    """Return the model in a file; raises InvalidTensorFile if it is damaged."""
    # The shapes are the same for either value of `is_noised`.
    shapes = {name: tensor.shape for name, tensor in model_tensors(Design(file.table), is_noised=False).items()}
    check_tensors(file, shapes, source)
    if RegressionState(file.state).status not in list(FitStatus):
        raise InvalidTensorFile(f"{source}: 'model.status' is damaged")
    model = RegressionModel(file.table, file.state, attendance=read_attendance(file))
    is_drifted = has_uncertain_total(model)  # this needs the full design
    model = leave_out(model, Outsiders(file.outsiders, file.largest_site))
    notices = list(list_warnings(model))
    if is_drifted:
        notices.append(_DRIFTED_NOTICE)
    elif model.status == FitStatus.TOO_NOISY:
        notices.append(_describe_shrinkage(model, _ALL_SHRUNK))
    elif model.status in (FitStatus.INCOMPLETE, FitStatus.UNSETTLED):
        notices.append(_UNSETTLED_NOTICE)
    elif _has_shrunk_slopes(model):
        notices.append(_describe_shrinkage(model, _SOME_SHRUNK))
    if model.design.sites:
        notices.append(_MEAN_SITE_NOTICE)
    is_fitted = model.fitted_rounds > 0
    return RegressionTableModel(
        model, file.privacy, is_fitted=is_fitted, notices=tuple(notices), outsiders=file.outsiders
    )
