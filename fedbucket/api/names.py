"""Read the arguments `columns` and `classes`."""

from collections import Counter
from collections.abc import Iterable, Mapping, Set
from typing import Any

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings.train import Name


def read_names(argument: str, given: Any) -> list[Name]:
    """Return the names in a list, an array or a pandas index; raises RequestError."""
    if given is None:
        return []
    if hasattr(given, "tolist"):
        given = given.tolist()
    if not isinstance(given, Iterable) or isinstance(given, str | bytes | Set | Mapping):
        raise RequestError(argument, f"expected a list of names in their order, got {type(given).__name__}")
    names = [name.item() if hasattr(name, "item") else name for name in given]
    for name in names:
        if type(name) not in (str, int):
            raise RequestError(argument, f"expected texts or integers, got {name!r}")
    for name, count in Counter(map(str, names)).items():
        if count > 1:
            raise RequestError(argument, f"expected each name once, but {name!r} is repeated")
    return names
