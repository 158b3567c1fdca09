"""The request for a model that predicts one column from the others. Kinds without a request of their own share it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Self

from fedbucket.exchange.errors import RequestError, SettingsError
from fedbucket.exchange.settings import Table
from fedbucket.exchange.settings.models import MODELS, SECTIONS
from fedbucket.learners.kinds import kind_named
from fedbucket.learners.proposals.defaults import ADDITIONS
from fedbucket.learners.proposals.options import FindModel, Option
from fedbucket.learners.proposals.request import ModelRequest, Scope
from fedbucket.learners.proposals.schema import build_table, find_column, retarget
from fedbucket.tables.proposal import Proposal, propose
from fedbucket.tables.sites import Sites

DEFAULT_MODEL = "additive"


@dataclass(frozen=True)
class PredictionRequest(ModelRequest):
    """A classification or a regression. A kind with settings of its own adds fields, and returns them as `section`.

    Attributes:
        model: the value of `table.model`. None takes `DEFAULT_MODEL`, or a linear model for files that are too wide.
        pairs: whether the default model has pairwise interactions. None leaves it to the rows and the noise.
        site_effects: whether it has an effect per site. None gives it one.
    """

    title: ClassVar[str] = "Prediction"
    options: ClassVar[Sequence[Option]] = (
        Option("--pairs/--no-pairs", "pairs", "Fit pairwise interactions  [default: with enough rows]", type=bool),
        Option("--site-effects/--no-site-effects", "site_effects", "Fit an effect per site  [default: on]", type=bool),
    )
    examples: ClassVar[Mapping[str, str]] = {"Predict a risk or a value": "--target readmitted"}

    model: str | None = None
    pairs: bool | None = field(default=None, kw_only=True)
    site_effects: bool | None = field(default=None, kw_only=True)

    @classmethod
    def from_options(cls, model: str | None, values: Mapping[str, Any], find_model: FindModel) -> Self:
        return cls(model, **values)

    @property
    def section(self) -> dict[str, Any] | None:
        """The content of the model's own section, `[table.MODEL]`; None if it has none."""
        return {} if self.model in SECTIONS else None

    def propose_from_files(self, sites: Sites, scope: Scope) -> Proposal:
        self._check_privacy(scope)
        proposal = propose(sites, scope.target, self.model or DEFAULT_MODEL, scope.person, task=scope.task)
        if self.model is None and _is_too_wide(proposal.table):
            proposal = propose(sites, scope.target, None, scope.person, task=scope.task)
        return replace(proposal, table=self._complete(proposal.table.model_dump(mode="json")))

    def propose_from_schema(self, schema: Table, scope: Scope) -> Table:
        self._check_privacy(scope)
        model = self.model or DEFAULT_MODEL
        if not MODELS[model].uses_sums:
            raise RequestError("model", f"{model} needs ranges and training settings: propose it from data files")
        target = find_column(schema, "target", scope.target or schema.target)
        return self._complete(retarget(schema, model, target, kept=set()))

    def _check_privacy(self, scope: Scope) -> None:
        if self.model is not None and self.model not in MODELS:
            raise RequestError("model", f"expected one of {', '.join(MODELS)}, got {self.model!r}")
        if self.model is not None and scope.is_private and not MODELS[self.model].has_privacy:
            problem = f"{self.model} has no differential privacy: turn that off, or use {DEFAULT_MODEL}"
            raise RequestError("model", problem, related=["is_private"])

    def _complete(self, content: dict[str, Any]) -> Table:
        section = self.section
        if section is not None:
            content[content["model"]] = section
        for name, default in ADDITIONS.items():
            chosen = getattr(self, name)
            if content["model"] == DEFAULT_MODEL:
                content[name] = default if chosen is None else chosen
            elif chosen:
                raise RequestError(name, f"needs the {DEFAULT_MODEL} model, got {content['model']}", related=["model"])
        table = build_table(content, {name: name for name in section or ()})
        kind_named(table.model).refuse_too_wide(table)
        return table


def _is_too_wide(table: Table) -> bool:
    try:
        kind_named(table.model).refuse_too_wide(table)
    except SettingsError:
        return True
    return False
