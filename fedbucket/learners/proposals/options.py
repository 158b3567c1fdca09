"""The options that a kind of model offers on the command line, declared as data."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple


@dataclass(frozen=True)
class Option:
    """One option, and the field of the request that it sets. Kinds that share a flag must give it the same type.

    Attributes:
        flag: such as "--ridge". A switch with an opposite has both: "--per-site/--no-per-site".
        field: the name of the request's field; None if the option only selects the kind.
        type: the type of a value: str, float, int, or bool for a switch.
        length: how many values follow the flag.
        is_repeatable: whether it may be given several times. The field then gets a tuple.
        default: a value that counts as not given.
        at_least, above, below: the bounds of a float.
        selects: the value of `table.model` that giving it asks for. `--model` does not offer such a value.
        names_study: whether its value is the consortium's study from which the new one is derived.
    """

    flag: str
    field: str | None
    help: str
    metavar: str | None = None
    type: Any = str
    choices: Sequence[str] = ()
    length: int = 1
    is_repeatable: bool = False
    default: Any = None
    at_least: float | None = None
    above: float | None = None
    below: float | None = None
    selects: str | None = None
    names_study: bool = False

    @property
    def name(self) -> str:
        """The flag without its opposite."""
        return self.flag.partition("/")[0]


class FittedModel(NamedTuple):
    """A model file, and the clients that fitted it; None if they are not known."""

    data: bytes
    trained_at: Sequence[str] | None


FindModel = Callable[[str], FittedModel]
"""Returns the final model of a run, a file or a study, by the name that the user gave."""
