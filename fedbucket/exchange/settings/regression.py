"""The sections `[table.glm]` and `[table.survival]`: models whose result is a table of coefficients."""

from typing import Annotated, Literal

from pydantic import Field

from fedbucket.exchange.documents import Document
from fedbucket.exchange.settings.fields import Positive, Text

Family = Literal["gaussian", "binomial", "poisson"]
Ridge = Annotated[float, Field(ge=0)]
Interactions = tuple[tuple[Text, Text], ...]

FEWEST_PRIVATE_ROUNDS = 6  # half of them approach the solution, and half average it


class Glm(Document):
    """A generalised linear model with its family's canonical link."""

    family: Family
    exposure: Text | None = None
    """With "poisson": the numeric column whose logarithm is the offset."""
    interactions: Interactions = ()
    """Pairs of inputs whose products are terms as well."""
    ridge: Ridge = 0.0
    """λ: λ/2 times the squared coefficients is subtracted from the log-likelihood, with numbers standardised."""


class Survival(Document):
    """Time to an event, with right censoring. `table.target` is the column that tells an event from censoring."""

    time: Text
    """The numeric column with the time to the event or to censoring."""
    event: Text
    """The level of the target that stands for an event."""
    grid: Annotated[tuple[Positive, ...], Field(min_length=1, max_length=50)]
    """The increasing times at which curves are estimated. With privacy, hazards are constant between them."""
    group: Text | None = None
    """The category for whose levels separate curves are estimated."""
    ties: Literal["efron", "breslow"] = "efron"
    interactions: Interactions = ()
    ridge: Ridge = 0.0
