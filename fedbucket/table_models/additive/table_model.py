"""A fitted additive model as users get it: with its ranges, evaluation, effects and ONNX form.

The model adds up one curve per input column. A curve is stored as its values at *nodes*: a column's knots or
categories. A *term* describes one column and its nodes, and the last term is the target's.
"""

import math
from dataclasses import dataclass, replace
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from fedbucket.learners.evaluation.figures import Evaluation
from fedbucket.learners.prediction.explanation import Explanation
from fedbucket.learners.prediction.frames import open_as_file
from fedbucket.learners.prediction.input_check import UsualShares
from fedbucket.learners.prediction.table_model import AVERAGE_SITE_CODES, TableModel, check_tensors
from fedbucket.learners.results.stored_notices import store_notices
from fedbucket.protocol.absences import MissingSites
from fedbucket.protocol.errors import InvalidTensorFile, TaskError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.sums import State
from fedbucket.table_models.additive.amounts.amount_evaluation import CANNOT_PREDICT
from fedbucket.table_models.additive.basis import list_closed_categories
from fedbucket.table_models.additive.effects import list_effects, list_pair_effects
from fedbucket.table_models.additive.evaluation import list_notices, read_evaluation
from fedbucket.table_models.additive.learned_inputs import estimate_usual_shares
from fedbucket.table_models.additive.methods import estimate_study_noise
from fedbucket.table_models.additive.model import CEILING, PAIR_TENSORS, SITE_TENSOR, AdditiveModel, read_fitted_sites
from fedbucket.table_models.additive.nodes import count_outputs, terms_of
from fedbucket.table_models.additive.pairs.pair_basis import WIDTH, count_pairs
from fedbucket.table_models.additive.site_only import compare_with_site_effects
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.tables.formats.sources import with_reading
from fedbucket.tables.rows.columns import Parsed
from fedbucket.wording import make_id

if TYPE_CHECKING:
    from fedbucket.learners.prediction.onnx_graph import Graph

_ASSUMED_DISTINCT_VALUES = 100  # the assumed distinct values of a numeric column, as for an age in years
_FEW_COMBINATIONS = 10_000  # below this many combinations of input values, many rows probably have identical inputs
_NONE_HELD_OUT = "no rows were held out, because the inputs have too few combinations (table.holdout)"
_SIGNIFICANT_SITE_EFFECT = 6.0  # in standard errors; this is strict because those errors are underestimated
_LARGE_SITE_EFFECT = 0.4  # in log-odds, in log rate, or in standard deviations of the target
_AGREEMENT_TOLERANCE = 0.1  # the relative difference up to which two estimates of the average agree
# Five standard deviations of a histogram that gets about 1 % of the budget, in units of the study's noise.
_HISTOGRAM_NOISE = 50
_GROUPS_HELD_OUT = Notice(
    "narrow-intervals",
    "The model has few inputs, and rows with the same inputs are held out together.",
    "If many rows are alike, the evaluation describes only the held-out combinations, and its intervals are too "
    "narrow for all rows.",
)

# Named instead of imported, because `comparisons` lies above this package.
_PERSONALIZE = "fedbucket.comparisons.personalization.stacking:personalize_on_table"


@dataclass(frozen=True, eq=False, repr=False)
class AdditiveTableModel(TableModel):
    """The `TableModel` of `table.model = "additive"`.

    Attributes:
        closed_categories: the categorical columns that have no fitted effect for values outside their categories.
        site_effects_score: the approximate AUC or r² of the site effects alone; None if it is not known.
        study_noise: the standard deviation of the noise in a total that spends the whole budget.
        missing_from_histograms: the sites that missed the round that counts each column's values. Those counts weight
            the importances, and give the averages.
        early_leavers: the sites that sent updates, but none in the rounds that determine their effect.
    """

    predictor: AdditiveModel
    evaluation: Evaluation | None = None
    closed_categories: frozenset[str] = frozenset()
    site_effects_score: float | None = None
    study_noise: float = 0.0
    missing_from_histograms: MissingSites | None = None
    early_leavers: tuple[str, ...] = ()
    is_row_independent = True

    @property
    def ranges(self) -> dict[str, tuple[float, float]]:
        columns = self.table.features
        input_ranges = self.predictor.ranges[:-1]  # the last range is the target's
        ranges = {}
        for name, (low, high) in zip(columns, input_ranges.tolist(), strict=True):
            if not isinstance(columns[name], Category):
                ranges[name] = (low, high)
        exposure = self.table.exposure_column
        if exposure is not None:  # an exposure below the learned range is valid too, such as 1 to predict a rate
            _, high = ranges[exposure]
            ranges[exposure] = (0.0, max(high, 1.0))
        return ranges

    def _list_usual_shares(self) -> UsualShares:
        noise_rows = _HISTOGRAM_NOISE * self.study_noise * math.sqrt(len(self.table.columns))
        return estimate_usual_shares(self.predictor, self.closed_categories, noise_rows)

    @property
    def importances(self) -> dict[str, float]:
        """The standard deviation of each input's effect over the training rows, the largest first."""
        return {effect.column: effect.importance for effect in list_effects(self.predictor)}

    def personalize(self, own_rows: Any, site: str | None = None, *, person: str | None = None) -> TableModel:
        self.require_fitted("the model")
        with open_as_file(own_rows, "own_rows") as path:
            federated = self.predictor if site is None else self.at_site(site).predictor
            assert isinstance(federated, AdditiveModel), "only a study's additive model is personalized here"
            source = with_reading(path, self.reading_version)
            personalized: TableModel = resolve_name(_PERSONALIZE)(federated, source, person, federated.site or site)
        return replace(personalized, reading_version=self.reading_version)

    @property
    def results(self) -> dict[str, Any]:
        """The common results, with the study's notices and the effects of columns, pairs and sites."""
        if self.is_fitted:
            effects = list_effects(self.predictor, self.closed_categories)
        else:
            effects = []
        results = {
            **super().results,
            **store_notices(self._list_study_notices()),
            "effects": [effect.model_dump(mode="json") for effect in effects],
        }
        pair_effects = list_pair_effects(self.predictor)
        if pair_effects:
            results["pair_effects"] = [effect.model_dump(mode="json") for effect in pair_effects]
        site_effects = self.predictor.site_effects
        if site_effects:
            results["site_effects"] = [
                {"site": site, "values": effect.tolist()} for site, effect in site_effects.items()
            ]
        if self.site_effects_score is not None:
            results["site_effects_score"] = self.site_effects_score
        if self.missing_from_histograms is not None:
            results["missing_from_importances"] = self.missing_from_histograms.model_dump(mode="json")
        return results

    @property
    def sites(self) -> tuple[str, ...]:
        return tuple(self.predictor.site_effects)

    @property
    def site(self) -> str | None:
        return self.predictor.site

    def at_site(self, client: str) -> TableModel:
        if not self.sites:
            return self
        notices = self._list_study_notices()
        if client not in self.sites and make_id(str(client)) in self.sites:
            client = make_id(str(client))  # the caller gave the site's name instead of its id
        if client not in self.sites:
            sentence = f"The model was fitted without rows of {client} and predicts for the average site."
            if client in self.early_leavers:
                sentence = f"The model has the early updates of {client}, but predicts for the average site."
            notices.append(Notice("mean-intercept", sentence, remedy="Validate it on that site's rows first."))
        # `warnings` repeats notices as text. Clear it, or the constructor would bring the dropped notices back.
        return replace(self, predictor=self.predictor.at_site(client), notices=tuple(notices), warnings=())

    def require_sound_predictions(self) -> None:
        for notice in self.notices:
            if notice.sentence == CANNOT_PREDICT:
                raise TaskError(str(notice))

    def _list_study_notices(self) -> list[Notice]:
        return [notice for notice in self.notices if notice.code not in AVERAGE_SITE_CODES]

    @property
    def averages(self) -> tuple[float, ...] | None:
        """The class shares or the mean target of the training rows; None if the model has no reliable estimate."""
        # Under the log link, the intercept is not the mean target. "clipped-values" says that the fit has clipped large
        # targets, which can bias its mean.
        if self.table.has_log_link or any(notice.code == "clipped-values" for notice in self.notices):
            return None
        if self.missing_from_histograms is not None:
            return None
        if self.predictor.pairs and not self.classes:
            # Two estimates of the mean target must agree, because neither is reliable alone. The target's histogram can
            # miss a tail, and the intercept lacks the mean effect of a pair of correlated columns.
            mean, target_sd = self.predictor.target_moments
            tolerance = _AGREEMENT_TOLERANCE * max(abs(mean), target_sd)
            difference = abs(mean - self.predictor.intercept[0])
            return (mean,) if difference <= tolerance else None
        if not self.classes:
            return (float(self.predictor.intercept[0]),)  # every column's mean effect is about 0

        target = terms_of(self.table)[-1]
        class_counts = self.predictor.mass[target.nodes][:-1]  # the last node is for values that are not a class
        # The counts start as equal guesses, and stay equal if the round that counts the classes was void.
        is_counted = class_counts.min() < class_counts.max()
        if is_counted:
            return tuple(self.order_outputs(class_counts / class_counts.sum()).tolist())
        return None

    def explain_row(self, row: Parsed) -> Explanation:
        """Return the contributions of each column, each pair and the site to one row's scores."""
        model = self.predictor
        contributions: dict[tuple[str, ...], tuple[float, ...]] = {}
        for term in model.terms:
            if term.is_offset:  # the exposure column, whose effect is fixed and not learned
                continue
            effects = term.locate(model.knots, row).interpolate(model.effects[term.nodes])
            contributions[(term.name,)] = tuple(effects[0].tolist())
        for pair in model.pairs:
            pair_scores = model.score_pair(pair, row)
            contributions[pair.first.name, pair.second.name] = (float(pair_scores[0]),)
        if model.site is not None:
            contributions[()] = tuple(model.site_effects[model.site].tolist())  # the site's effect reads no column
        if self.table.has_log_link:
            return Explanation("rate", "the average for that input", contributions)
        return Explanation("odds" if self.classes else "value", "the average for that input", contributions)

    def add_onnx_scores(self, graph: "Graph", parsed: dict[str, str]) -> str:
        self.require_sound_predictions()
        from fedbucket.table_models.additive.onnx_scores import additive_scores, apply_log_link  # imports onnx

        return apply_log_link(graph, self.table, additive_scores(graph, self.predictor, parsed), parsed)


def load_additive(file: TableModelFile, source: str) -> AdditiveTableModel:
    """Return the model in a file; raises InvalidTensorFile if it is damaged."""
    table = file.table
    state = file.state
    check_tensors(file, _list_shapes(table) | _list_optional_shapes(file), source)
    model = AdditiveModel.from_state(table, state)
    if file.is_personalized:
        return AdditiveTableModel(model, file.privacy, is_fitted=True)

    try:
        notices = tuple(list_notices(table, state))
        evaluation = read_evaluation(table, state).without(file.find_missing("evaluation"))
        closed_categories = _read_closed_categories(table, state)
    except (LookupError, ValueError, TypeError) as error:
        raise InvalidTensorFile(f"{source}: its evaluation is damaged: {error}") from error

    if not table.holds_out_rows:
        evaluation = Evaluation(withheld=_NONE_HELD_OUT)
    elif not evaluation.withheld and _holds_out_groups(table):
        notices += (_GROUPS_HELD_OUT,)
    missing_from_histograms = file.find_missing("marginals")
    site_effects_score = None
    # The score of the site effects covers the sites of the fit, and is comparable only with an evaluation of the same.
    if evaluation.missing == missing_from_histograms == file.absences.find_missing_from_fit():
        site_effects_score, site_notices = compare_with_site_effects(model, state, evaluation)
        notices += tuple(site_notices)
    if model.site_effects:
        notices += (_describe_average_site(model, state),)
    is_fitted = model.fitted_rounds > 0
    return AdditiveTableModel(
        model,
        file.privacy,
        is_fitted,
        evaluation=evaluation,
        notices=notices if is_fitted else (),
        closed_categories=closed_categories,
        site_effects_score=site_effects_score,
        study_noise=estimate_study_noise(table, state),
        missing_from_histograms=missing_from_histograms,
        early_leavers=tuple(site for site, missed in file.absences.missed.items() if missed != file.absences.rounds),
    )


def _read_closed_categories(table: Table, state: State) -> frozenset[str]:
    """Return the categorical columns that have no fitted effect for values outside their categories."""
    # The fit's features are those of the columns, followed by one per site if it has site effects.
    is_feature_fitted = AdditiveState(state).active
    num_sites = len(state.get("fit.site_rows", ()))
    num_column_features = len(is_feature_fitted) - num_sites
    return list_closed_categories(table, is_feature_fitted[:num_column_features])


def _describe_average_site(model: AdditiveModel, state: State) -> Notice:
    """Return the notice that no site is chosen: a warning if some site's effect is large and significant."""
    if model.table.classes or model.table.has_log_link:
        large_effect = _LARGE_SITE_EFFECT
    else:
        _, target_sd = model.target_moments
        large_effect = _LARGE_SITE_EFFECT * target_sd
    sentence = "The predictions are for the average site."
    remedy = "Choose yours with --client, or with at_site in Python."
    estimates = read_fitted_sites(state)
    for site, effect in model.site_effects.items():
        threshold = max(large_effect, _SIGNIFICANT_SITE_EFFECT * estimates[site].standard_error)
        if abs(effect).max() >= threshold:
            return Notice("mean-intercept", sentence, "Some sites differ widely from it.", remedy)
    return Notice("average-site", sentence, remedy=remedy)


def _holds_out_groups(table: Table) -> bool:
    """Return whether many rows probably share their inputs, and so are held out together."""
    # The older hold-out rule "inputs" splits rows by a hash of their inputs, unless the table has a person column.
    if table.holdout != "inputs" or table.person is not None:
        return False
    combinations = 1
    for column in table.features.values():
        if isinstance(column, Category):
            combinations *= len(column.levels)
        else:
            combinations *= _ASSUMED_DISTINCT_VALUES
    return combinations < _FEW_COMBINATIONS


def _list_shapes(table: Table) -> dict[str, tuple[int, ...]]:
    terms = terms_of(table)
    outputs = count_outputs(table)
    nodes = int(terms[-1].nodes.stop)
    return {
        "model.knots": (nodes,),
        "model.effects": (nodes, outputs),
        "model.intercept": (outputs,),
        "model.mass": (nodes,),
        "model.ranges": (len(terms), 2),
        "model.fitted_rounds": (1,),
    }


def _list_optional_shapes(file: TableModelFile) -> dict[str, tuple[int, ...]]:
    """Return the expected shapes of the file's optional tensors: site effects, interactions and the cap on scores."""
    inputs = terms_of(file.table)[:-1]
    outputs = count_outputs(file.table)
    # A site's tensor holds its row count, a standard error, and its effect on each output.
    shapes: dict[str, tuple[int, ...]] = {name: (2 + outputs,) for name in file.state if name.startswith(SITE_TENSOR)}
    if file.table.has_log_link:
        shapes[CEILING] = (1,)
    if any(name in file.state for name in PAIR_TENSORS):
        pairs = count_pairs(len(inputs))
        shapes["model.pair_columns"] = (pairs, 2)
        shapes["model.pair_basis"] = (inputs[-1].nodes.stop, WIDTH)
        shapes["model.pair_weights"] = (pairs, WIDTH, WIDTH)
    return shapes
