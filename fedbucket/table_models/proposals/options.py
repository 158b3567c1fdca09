"""The options that a kind of model offers on the command line, declared as data."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple


@dataclass(frozen=True)
class Option:
    """One option, and the field of a `ModelRequest` that it sets. Kinds that share a flag must give it the same type.

    Attributes:
        flag: such as "--ridge". A switch with an opposite has both: "--per-site/--no-per-site".
        field: the name of the request's field; None if the option only selects the kind.
        type: the type of a value: str, float, int, or bool for a switch.
        length: how many values follow the flag.
        is_repeatable: whether it may be given several times. The field then gets a tuple.
        default: the default value. An option with this value is treated as omitted.
        at_least, above, below: the bounds of a float.
        selects: the value of `table.model` that this option implies. `--model` then does not offer that value.
        names_study: whether the option's value names an earlier study of the consortium, from which the new study is
            derived.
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
    """A model file's content, and the clients that fitted the model. `trained_at` is None if they are unknown."""

    data: bytes
    trained_at: Sequence[str] | None


FindModel = Callable[[str], FittedModel]
"""Returns the final model of a run, a file or a study, by the name that the user gave."""
