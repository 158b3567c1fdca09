"""The sections `[table.glm]` and `[table.survival]`: models whose result is a table of coefficients.

A *private* fit uses differential privacy, and an *exact* fit adds no noise. *Site effects* are one intercept per
client. A *draft* is a federation.toml whose study has not started yet.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Annotated, Any, Final, Literal

from pydantic import Field, field_validator

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import LARGEST, Identifier, Magnitude, Text, absent_unless_used

Family = Literal["gaussian", "binomial", "poisson"]
Ridge = Annotated[float, Field(ge=0, le=LARGEST)]
Interactions = tuple[tuple[Text, Text], ...]

MIN_PRIVATE_ROUNDS = 6  # the first half of the rounds approach the solution; the later rounds' estimates are averaged
PRIVATE_ROUNDS = 25  # the coverage of the confidence intervals was measured with this many rounds
EXACT_ROUNDS = 15  # most exact fits converge in half as many, but one very strong input needs these
TAIL_VERSION = 3  # from this `Regression.version` on, a private fit of a number or a count allows for a long tail
WITHHOLDING_VERSION = 4  # from this version on, an exact fit gives no estimate for collinear terms, instead of failing
LEVERAGE_VERSION = 5  # from this version on, an exact Poisson fit corrects its robust errors for the rows' leverage
LEVEL_VERSION = 6  # from this version on, a private logistic or Poisson fit has a round that corrects its total
MAX_STEPS = 50  # the largest number of time points in a survival model's grid
AUTO: Final = "auto"
NEWEST_PRIOR: Final = "cauchy"


def needs_site_penalty(section: Mapping[str, Any], is_private: bool) -> bool:
    """Return whether a new study's section gets `site_penalty`. A linear model's information ignores its estimates."""
    has_slopes = section.get("inputs") != []
    return is_private and has_slopes and section.get("family") != "gaussian" and section.get("version", 1) != 1


class Regression(Document):
    """What generalised linear models and survival models have in common."""

    version: Literal[1, 2, 3, 4, 5, 6] = Field(1, exclude_if=lambda version: version == 1)
    """The version of the fitting method:

    1. A private fit weights rows by their inputs, and is biased unless the model is exactly right.
    2. A private fit estimates the fit of the pooled rows. An exact fit adds deviance, AIC and dispersion.
    3. A private fit of a number or a count allows for a long tail.
    4. An exact fit gives no estimate for collinear terms, instead of failing.
    5. An exact Poisson fit corrects its robust errors for small samples (HC3), unless they are clustered by person.
    6. A private logistic or Poisson fit measures and corrects the total of its predictions, in one more round.
    """
    inputs: tuple[Text, ...] | None = Field(None, exclude_if=absent_unless_used)
    """The columns that get coefficients, each as NAME or log(NAME); None takes all."""
    main_input: Text | None = Field(None, exclude_if=absent_unless_used)
    """The input that the study is about. Results lead with it. It does not affect the fit."""
    interactions: Interactions = ()
    """Pairs of inputs whose products are terms as well."""
    site_effects: tuple[Identifier, ...] | Literal["auto"] = Field((), exclude_if=lambda sites: not sites)
    """The ids of all clients, to give each client its own intercept. The first client is the reference.

    In a draft, "auto" stands for whichever clients the study will have: see `resolve_site_effects`.
    """
    site_penalty: bool = Field(default=False, exclude_if=lambda is_penalised: not is_penalised)
    """Whether a private fit keeps the effects of small sites from running away. False is retired."""
    site_level: tuple[Text, ...] = Field((), exclude_if=lambda names: not names)
    """The columns that vary only between sites, such as a cluster trial's arm. Their terms get no interval."""
    nearly_site_level: tuple[Text, ...] = Field((), exclude_if=lambda names: not names)
    """The columns that vary mainly between sites. Their terms get an interval only if the model adjusts for site."""
    prior: Literal["normal", "cauchy"] = Field("normal", exclude_if=lambda prior: prior == "normal")
    """The prior by which a private fit shrinks a slope without an interval."""
    robust: bool = Field(default=False, exclude_if=lambda robust: not robust)
    """Whether an exact fit has sandwich standard errors. A private fit always has them, and a new Poisson fit too."""
    ridge: Ridge = 0.0
    """λ: λ/2 times the squared coefficients is subtracted from the log-likelihood, with numbers standardised."""

    @field_validator("site_effects", mode="before")
    @classmethod
    def _read_site_effects(cls, value: object) -> object:
        if value is False:
            return ()
        if isinstance(value, list | tuple):
            return tuple(value)
        if value != AUTO:
            raise ValueError('expected "auto", false, or a list of all sites\' ids')
        return value

    def contradictions(self) -> Iterator[str]:
        """Yield the conflicts within the section, each starting with the name of its setting."""
        if self.version == 1:
            newer_settings = {
                "inputs": self.inputs is not None,
                "site_effects": self.site_effects,
                "robust": self.robust,
            }
            for name, is_used in newer_settings.items():
                if is_used:
                    yield f"{name}: needs version = 2 in this section"
        for name, entries in (("inputs", self.inputs), ("site_effects", self.site_effects)):
            if entries is None or entries == AUTO:
                continue
            if len(set(entries)) < len(entries):
                yield f"{name}: expected every name once"


class Glm(Regression):
    """A generalised linear model with its family's canonical link."""

    family: Family
    exposure: Text | None = None
    """With "poisson": the numeric column whose logarithm is the offset."""


class Survival(Regression):
    """Time to an event, with right censoring. `table.target` distinguishes an event from censoring."""

    time: Text
    """The numeric column with the time to the event or to censoring."""
    event: Text
    """The level of the target that stands for an event."""
    grid: Annotated[tuple[Magnitude, ...], Field(min_length=1, max_length=MAX_STEPS)]
    """The increasing times at which curves are estimated. With privacy, hazards are constant between them."""
    group: Text | None = None
    """The category for whose levels separate curves are estimated."""
    ties: Literal["efron", "breslow"] = "efron"
    horizon: Magnitude | None = Field(None, exclude_if=absent_unless_used)
    """The time of the grid at which the headline result states survival. It does not affect the fit."""
    fine_grid: bool = Field(default=False, exclude_if=lambda is_fine: not is_fine)
    """Whether the grid was chosen regardless of the events per step. Reviews of an exact study then warn."""


def source_column(name: str, columns: Collection[str]) -> str:
    """Return the column that an input is computed from: "age" for "age" and for "log(age)"."""
    is_logarithm = name not in columns and name.startswith("log(") and name.endswith(")")
    if is_logarithm:
        return name.removeprefix("log(").removesuffix(")")
    return name


def order_sites(examples: Mapping[str, int]) -> tuple[str, ...]:
    """Return the client ids in the order of `site_effects`: the client with the most `examples` first, as reference."""
    reference = max(sorted(examples), key=lambda client: examples[client])  # ties go to the first id
    return (reference, *sorted(examples.keys() - {reference}))


def resolve_site_effects(content: Mapping[str, Any]) -> Mapping[str, Any]:
    """Replace `site_effects = "auto"` in unvalidated settings by all clients, or by () if site effects cannot apply.

    A draft therefore stays valid when its roster or its privacy changes, and published settings never have "auto".
    Without site effects, `site_penalty` has no effect, and is removed.
    """
    table = content.get("table")
    clients = content.get("client")
    privacy = content.get("privacy")
    if not isinstance(table, dict) or not isinstance(clients, list):
        return content

    examples = {}
    for entry in clients:
        if isinstance(entry, dict) and isinstance(entry.get("examples"), int):
            examples[str(entry.get("id"))] = entry["examples"]
    is_exact = isinstance(privacy, dict) and privacy.get("mechanism") == "none"

    for model in ("glm", "survival"):
        section = table.get(model)
        if not isinstance(section, dict):
            continue
        if section.get("site_effects") == AUTO:
            has_inputs = section.get("inputs") != []  # an omitted list selects all columns
            is_fitted = table.get("model") == model and has_inputs
            is_supported = section.get("version", 1) != 1  # version 1, the default, has no site effects
            is_stratified = model == "survival" and is_exact  # an exact Cox model is stratified by site instead
            allows_site_effects = is_fitted and is_supported and not is_stratified
            sites: tuple[str, ...] = ()
            if allows_site_effects and len(examples) > 1:
                sites = order_sites(examples)
            section = section | {"site_effects": sites}
        if section.get("site_penalty") is True and (is_exact or not section.get("site_effects")):
            section = section | {"site_penalty": False}
        table = table | {model: section}
    return {**content, "table": table}
