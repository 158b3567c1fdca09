"""`AdditiveKind`, through which the rest of fedbucket fits, loads, personalizes and describes additive models."""

from collections.abc import Mapping
from typing import ClassVar

from fedbucket.learners.kind import Description
from fedbucket.learners.prediction.table_model import Predictor, TableModel
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.privacy import EXACT_SITE_DISCLOSURE, NOISED_SITE_DISCLOSURE
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import State
from fedbucket.table_models.additive.class_levels import LAST_LEVEL
from fedbucket.table_models.additive.defaults import check_feature_count
from fedbucket.table_models.additive.learner import AdditiveLearner
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.additive.reliability import warn_of_noise
from fedbucket.table_models.additive.table_model import AdditiveTableModel, load_additive
from fedbucket.table_models.evaluation.forecast import warn_of_no_score
from fedbucket.table_models.retired.plans import plan_first_additive
from fedbucket.table_models.stacking.stack import WEIGHTS, StackedTableModel, load_stack
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.table_models.sums.learner import StudyParameters, SumLearner, study_of


class AdditiveKind(SumKind):
    """One curve per column, with optional interactions and site effects, for classification and regression."""

    can_personalize = True
    stored_models: ClassVar[Mapping[str, type[TableModel]]] = {
        "additive": AdditiveTableModel,
        "stack": StackedTableModel,
    }
    result_fields = (*SumKind.result_fields, "site_effects_score")
    # The purpose of each kind of round, as it is shown to users.
    purposes: ClassVar[Mapping[str, str]] = {
        **SumKind.purposes,
        "magnitudes": "to estimate the target's scale",
        "level": "to calibrate the mean",
        "screening": "to choose pairs",
        "pairs": "to fit pairs",
    }

    @classmethod
    def make_learner(cls, study: StudyParameters) -> AdditiveLearner:
        return AdditiveLearner(study)

    @classmethod
    def build_learner(cls, study: StudyParameters) -> SumLearner:
        if study.table.method == 1:
            return plan_first_additive(cls.make_learner(study))
        return super().build_learner(study)

    @classmethod
    def read_predictor(cls, table: Table, state: State) -> AdditiveModel:
        return AdditiveModel.from_state(table, state)

    @classmethod
    def load(cls, file: TableModelFile, source: str) -> TableModel:
        if file.is_personalized and WEIGHTS in file.state:  # a stack: a weighted blend of several models
            return load_stack(file, source)
        return load_additive(file, source)

    @classmethod
    def refuse_too_wide(cls, table: Table) -> None:
        check_feature_count(table)

    @property
    def has_site_effects(self) -> bool:
        """Whether the study fits an effect per site."""
        return self.table.has_site_effects(len(self.settings.client))

    @property
    def calibration_remedy(self) -> str:
        """The advice for a site at which the model is poorly calibrated."""
        if self.table.site_effects:
            return "Run `fedbucket client personalize` there."
        return "Run `fedbucket client personalize` there, or fit again with table.site_effects = true."

    def localize(self, model: Predictor, client: str) -> Predictor:
        if isinstance(model, AdditiveModel):
            return model.at_site(client)
        return model

    def describe(self) -> Description:
        description = super().describe()
        model = description.model
        if self.table.exposure_column is not None:
            model += f", per unit of {self.table.exposure_column!r}"

        study = study_of(self.settings)
        notices = [*description.notices, *warn_of_noise(self.table, study.rows, study.noise_sd)]
        if self.has_site_effects:
            is_exact = not self.settings.uses_dp
            notices.append(EXACT_SITE_DISCLOSURE if is_exact else NOISED_SITE_DISCLOSURE)
        return Description(model, description.disclosures, tuple(notices))

    def forecast(self, event_rate: float | None = None) -> Forecast:
        return Forecast(notices=warn_of_no_score(self.settings, event_rate))

    def lacks_calibration(self, state: State) -> bool:
        return any(name in state and not state[name].any() for name in (LAST_LEVEL, "level.completed"))

    def describe_fit(self, names: Names, is_calibrated: bool) -> str:
        target = names.phrase(self.table.target)
        text = (
            f"We fitted an additive model of {target} on {names.list_inputs()}, with one smooth curve or one effect "
            "per level for each input. Curves are flat beyond the learned range, and missing values have their "
            "own effect."
        )
        if self.settings.uses_dp:
            clipping = "" if self.table.classes else ", and large residuals were clipped"
            text += f" Each record's influence was bounded{clipping}."
            if self.table.has_class_levels and is_calibrated:
                text += " The intercepts were then moved to match each class's observed total."
        return text + self._describe_link(names, is_calibrated)

    def _describe_link(self, names: Names, is_calibrated: bool) -> str:
        table = self.table
        if not table.has_log_link:
            if table.never_negative:
                return " Negative predictions were raised to 0."
            return ""
        text = " The model had a log link and Tweedie's loss (power 1.5)."
        if is_calibrated:
            text += " Predictions were scaled to match the observed total, with extreme values capped."
        if table.exposure_column is not None:
            text += f" The logarithm of {names.phrase(table.exposure_column)} was an offset, and had no curve."
        return text
