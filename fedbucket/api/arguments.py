"""Turn the arguments of `fedbucket.new` into a request, and rewrite messages to name arguments instead of flags.

Each kind of study has a request class, which lists its options. An option *selects* a model if giving it implies that
model: for example, validate= implies model="validation".
"""

import math
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from difflib import get_close_matches
from functools import cache
from numbers import Integral, Real
from pathlib import Path
from typing import Any

import numpy as np

from fedbucket.api.run import Run
from fedbucket.learners.prediction.table_model import reword_commands
from fedbucket.protocol.errors import FedbucketError, OpenQuestions, RequestError
from fedbucket.protocol.settings.tables.models import MODELS
from fedbucket.reports.runs.lookup import find_fitted_model
from fedbucket.table_models.proposals.choice import list_request_classes, request_named
from fedbucket.table_models.proposals.options import Option
from fedbucket.table_models.proposals.request import ModelRequest
from fedbucket.table_models.proposals.unsupported import NO_FORMULA, NO_OFFSET, NO_SPLINES, NO_WEIGHTS
from fedbucket.tables.schema.questions import Answer, stop_for

_ARGUMENT_BY_FLAG = {  # the flags that all kinds of study have
    "--model": "model=",
    "--target": "target=",
    "--person": "person=",
    "--include": "include=",
    "--noun": "noun=",
    "--epsilon": "epsilon=",
    "--sites": "sites=",
    "--no-privacy": "privacy=False",
    "--site-column": "site=",
    "--label": "labels=",
    "--unit": "units=",
    "--no-secure-aggregation": "secure_aggregation=False",
    "--task": "task=",
    "--missing": "missing=",
    "--dictionary": "dictionary=",
}
_FLAG = re.compile(r"(?<![\w'-])--[a-z][a-z-]*")
_UNSUPPORTED = {  # the explanation for an unknown argument whose name contains one of these words
    "formula": NO_FORMULA,
    "weight": NO_WEIGHTS,
    "spline": NO_SPLINES,
    "knots": NO_SPLINES,
    "offset": NO_OFFSET,
}
# Flags that are rewritten together with their value. The first alternative matches a known choice, as in "--model glm".
# The second matches a column's name at the end of a message, as in "pass --target COLUMN."
_FLAG_WITH_VALUE = re.compile(
    r"--(?P<choice_flag>task|link|model) (?P<choice>classification|regression|identity|log|additive|glm)\b"
    r"|(?<=pass )--(?P<column_flag>category|reference|target) (?P<column>'.*'|\".*\"|\S+?)(?=\.?$)"
)
_ARGUMENT_BY_FIELD = {  # for a request's field, the argument that sets it, where their names differ
    "is_private": "privacy",
    "columns": "inputs",
    "only_counts": "model",
    "masked": "secure_aggregation",
}
_REMEDIES = {  # advice that refers to federation.toml, and its replacement for Python
    "Use more rounds": 'Use more rounds, as in study.run(changes={"rounds": 30})',
    "Raise `rounds`": 'Use more rounds, as in study.run(changes={"rounds": 50})',
    "table.site_effects = true": "site_effects=True",
    "move it to `ignore`": "leave it out of inputs=",
    "move columns to `ignore`": "name fewer inputs=",
    'make it a kind = "category"': 'convert it with astype("category")',
    "pass --client ID=ROWS for each": 'pass a dict, as in sites={"north": 1200}',
    "Give each number a `range`": 'Set ranges, as in study.run(changes={"table.columns.NAME.range": [0, 100]})',
}
_TYPES: Mapping[type, tuple[Any, str]] = {  # for each type of option: the accepted types, and their name in errors
    bool: (bool | np.bool_, "True or False"),
    int: (Integral, "an integer"),
    float: (Real, "a number"),
    str: (str | Path, "a string"),
}


def list_options(request_class: type[ModelRequest]) -> dict[str, Option]:
    """Return a kind's options by the names of their arguments: `--main-input` is main_input, and `--input` inputs."""
    # A kind without options in `fedbucket new` takes those of `fedbucket start`, except the ones that choose the kind.
    options = request_class.options or [option for option in request_class.study_options if not option.selects]
    return {_name_argument(option): option for option in options}


def _name_argument(option: Option) -> str:
    """Return an option's name in Python, which is a plural if the option is repeatable."""
    name = option.name.removeprefix("--").replace("-", "_")
    if not option.is_repeatable:
        return name
    if name.endswith("y"):
        return name.removesuffix("y") + "ies"
    return name + "s"


def choose_request_class(model: str | None, given: Mapping[str, Any]) -> type[ModelRequest]:
    """Return the request class for `model`. Without a `model`, the arguments in `given` select it."""
    if model is not None and model not in MODELS:
        raise RequestError("model", f"expected one of {', '.join(MODELS)}, got {model!r}")
    candidates = []
    for request_class in list_request_classes():
        options = list_options(request_class)
        selecting_names = [name for name, option in options.items() if option.selects]
        if any(given.get(name) for name in selecting_names):
            candidates.append(request_class)
    if model is not None or not candidates:
        return request_named(model)

    def count_inapplicable(candidate: type[ModelRequest]) -> int:
        return len(given.keys() - list_options(candidate).keys())

    # If the arguments select several kinds, take the one that accepts the most of them.
    return min(candidates, key=count_inapplicable)


def build_request(request_class: type[ModelRequest], model: str | None, given: Mapping[str, Any]) -> ModelRequest:
    """Return the request; raises TypeError for an unknown argument, and RequestError for one that does not fit."""
    options = list_options(request_class)
    inapplicable_names = sorted(given.keys() - options.keys())
    if inapplicable_names:
        _refuse_inapplicable(inapplicable_names[0])
    # Some models need an argument that selects them, as model="validation" needs validate= or an alternative to it.
    selectors = [name for name, option in options.items() if model and option.selects == model]
    if selectors and not any(name in given for name in selectors):
        raise RequestError(selectors[0], f"is missing for model={model!r}", related=selectors[1:])
    for name in given:
        if model and options[name].selects not in (None, model):
            raise RequestError(name, f"asks for model={options[name].selects!r}, got model={model!r}")

    values = {}
    for name, value in given.items():
        option = options[name]
        values[str(option.field)] = convert_value(name, option, value)
    with naming_arguments(options):
        return request_class.from_options(model, values, find_fitted_model)


def convert_value(name: str, option: Option, value: Any) -> Any:
    """Return a value as the command line would have parsed it; raises RequestError."""
    if isinstance(value, Mapping):  # {"sex": "f"} stands for the command line's sex=f
        pairs = [f"{column}={level}" for column, level in value.items()]
        value = pairs[0] if len(pairs) == 1 else pairs  # an option that takes one value would refuse a list
    if not option.is_repeatable and option.length == 1:
        return _convert_one(name, option, value)
    if isinstance(value, Iterable) and not isinstance(value, str):
        values = list(value)
    else:
        values = [value]
    if option.length > 1 and len(values) != option.length:
        raise RequestError(name, f"expected {option.length} values, got {value!r}")
    return tuple(_convert_one(name, option, element) for element in values)


def _convert_one(name: str, option: Option, value: Any) -> Any:
    if isinstance(value, Run):
        return value.place  # the run's folder or URL
    accepted, expected = _TYPES[option.type]
    is_stray_boolean = isinstance(value, bool) and option.type is not bool  # Python counts True as a number
    if not isinstance(value, accepted) or is_stray_boolean:
        raise RequestError(name, f"expected {expected}, got {type(value).__name__}")
    value = option.type(value)
    if option.choices and value not in option.choices:
        raise RequestError(name, f"expected one of {', '.join(option.choices)}, got {value!r}")
    if option.type in (int, float):
        _check_bounds(name, option, value)
    return value


def _check_bounds(name: str, option: Option, value: float) -> None:
    if not math.isfinite(value):
        raise RequestError(name, f"expected a number that is finite, got {value}")
    if option.at_least is not None and value < option.at_least:
        raise RequestError(name, f"expected a number of at least {option.at_least}, got {value}")
    if option.above is not None and value <= option.above:
        raise RequestError(name, f"expected a number above {option.above}, got {value}")
    if option.below is not None and value >= option.below:
        raise RequestError(name, f"expected a number below {option.below}, got {value}")


def require_supported_argument(function: str, name: str) -> None:
    """Raise TypeError, with an alternative, if the argument `name` asks for an unsupported feature such as weights."""
    for word, problem in _UNSUPPORTED.items():
        if word in name:
            raise TypeError(f"{function}() has no argument {name!r}, because {reword_flags(problem)}")


def _refuse_inapplicable(name: str) -> None:
    """Raise the error for an argument that is unsupported, belongs to another kind of study, or is unknown."""
    require_supported_argument("new", name)
    models = []
    for model in MODELS:
        options = list_options(request_named(model))
        if name in options:
            models.append(repr(model))
    if models:
        raise RequestError(name, f"applies only with model={' or '.join(models)}")
    known_names = {usage.partition("=")[0] for usage in _map_flags().values()}
    suggestions = get_close_matches(name, known_names, n=1)
    hint = f". Did you mean {suggestions[0]!r}?" if suggestions else ""
    raise TypeError(f"new() got an unexpected keyword argument {name!r}{hint}")


@cache
def _map_flags() -> dict[str, str]:
    """Return the Python argument that stands for each flag of `fedbucket new`."""
    usages = dict(_ARGUMENT_BY_FLAG)
    for request_class in list_request_classes():
        for name, option in list_options(request_class).items():
            usages[option.name] = f"{name}=True" if option.type is bool else f"{name}="
            _, _, negative_flag = option.flag.partition("/")  # as in "--per-site/--no-per-site"
            if negative_flag:
                usages[negative_flag] = f"{name}=False"
    return usages


def _write_argument(match: re.Match[str]) -> str:
    """Return a match of `_FLAG_WITH_VALUE` as a Python argument: `--model glm` becomes model='glm'."""
    flag = match["choice_flag"] or match["column_flag"]
    value = match["choice"] or match["column"]
    with suppress(ValueError):  # remove the shell's quotes, or keep the value if it is not one shell word
        (value,) = shlex.split(value)
    if flag in ("category", "reference"):
        return f"{_map_flags()[f'--{flag}']}{[value]!r}"
    return f"{flag}={value!r}"


def reword_flags(text: str) -> str:
    """Return a message with the arguments of `fedbucket.new` instead of the flags of `fedbucket new`."""
    text = _FLAG_WITH_VALUE.sub(_write_argument, reword_commands(text))
    for remedy, in_python in _REMEDIES.items():
        if in_python not in text:  # a message may be reworded twice, and a replacement may contain its own original
            text = text.replace(remedy, in_python)
    text = re.sub(r"`fedbucket new (--[^`]+)`", r"\1", text)  # keep only a quoted command's flags
    text = text.replace("`fedbucket new`", "fedbucket.new")
    return _FLAG.sub(_replace_flag, text)


def _replace_flag(match: re.Match[str]) -> str:
    flag = match[0]
    return _map_flags().get(flag, flag)


@contextmanager
def naming_arguments(options: Mapping[str, Option]) -> Iterator[None]:
    """Rewrite the block's errors so that they name Python arguments, instead of flags or a request's fields."""
    names = _ARGUMENT_BY_FIELD | {option.field: name for name, option in options.items()}
    try:
        yield
    except OpenQuestions as stop:
        raise stop_for(stop.questions, Answer.as_argument) from None
    except RequestError as error:
        related = ", ".join(f"{names.get(field, field)}=" for field in error.related)
        problem = reword_flags(error.problem)
        if related:
            problem += f" (see {related})"
        raise RequestError(names.get(error.field, error.field), problem) from None
    except FedbucketError as error:
        error.args = (reword_flags(str(error)),)
        raise
