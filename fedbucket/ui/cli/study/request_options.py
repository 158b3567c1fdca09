"""Offer the options that the kinds of model declare, and read them back as one kind's request."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import click

from fedbucket.learners.kinds import list_request_classes, request_named
from fedbucket.learners.proposals.options import FindModel, Option
from fedbucket.learners.proposals.request import ModelRequest, Scope
from fedbucket.protocol.errors import FedbucketError, RequestError
from fedbucket.protocol.settings.tables.models import MODELS
from fedbucket.protocol.visible import visible

REQUEST_CLASSES = list_request_classes()
_SELECTED = {option.selects for each in REQUEST_CLASSES for option in (*each.options, *each.study_options)}
NAMED_MODELS = [model for model in MODELS if model not in _SELECTED]
"""The values of `--model`: those that no option selects."""


@dataclass(frozen=True)
class Choice:
    """The kind of study that a command line asks for.

    Attributes:
        model: the value of `--model`.
        options: all that this kind has in the command.
        given: the values of those that were given.
        flags: the command's own flag for each field of the scope.
    """

    request_class: type[ModelRequest]
    model: str | None
    options: Sequence[Option]
    given: Mapping[Option, Any]
    flags: Mapping[str, str]

    @property
    def is_default(self) -> bool:
        """Whether no option asks for a kind of study."""
        return self.model is None and not self.given

    @property
    def earlier_study(self) -> tuple[str, str] | None:
        """The study that an option derives the new one from, and the model that this option selects."""
        named = [(value, str(option.selects)) for option, value in self.given.items() if option.names_study]
        return named[0] if named else None

    def build_request(self, scope: Scope, find_model: FindModel) -> ModelRequest:
        """Return the request; raises UsageError if its options contradict each other."""
        values = {option.field: value for option, value in self.given.items() if option.field is not None}
        try:
            request = self.request_class.from_options(self.model, values, find_model)
            request.check(scope)
        except RequestError as error:
            raise click.UsageError(visible(self._word(error))) from error
        return request

    @contextmanager
    def naming_flags(self) -> Iterator[None]:
        """Replace a RequestError by an error that names this command's flags."""
        try:
            yield
        except RequestError as error:
            raise FedbucketError(self._word(error)) from error

    def _word(self, error: RequestError) -> str:
        usages = dict(self.flags)
        for option in self.options:
            if option.field is not None:
                usages[option.field] = f"{option.name} {option.metavar or ''}".strip()
        related = [usages[field] for field in error.related if field in usages]
        subject = usages.get(error.field, error.field).partition(" ")[0]
        return f"{subject}: {error.problem}" + (f" (see {', '.join(related)})" if related else "")


class RequestOptions:
    """The options of all kinds of model in one command.

    Args:
        select: returns a request class's options in this command.
        flags: the command's own flag for each field of the scope.
    """

    def __init__(self, select: Callable[[type[ModelRequest]], Sequence[Option]], flags: Mapping[str, str]) -> None:
        self._options = {each: select(each) for each in REQUEST_CLASSES}
        self._flags = flags

    @property
    def sections(self) -> dict[str, list[click.Option]]:
        """The options under each kind's heading."""
        return {each.title: [*map(_make_option, options)] for each, options in self._options.items() if options}

    def choose(self, values: Mapping[str, Any], model: str | None = None) -> Choice:
        """Return the kind that the parsed values ask for; raises UsageError for an option that it does not have."""
        offered = [option for options in self._options.values() for option in options]
        flags = list(dict.fromkeys(option.name for option in offered if _is_given(option, values)))
        chosen = self._find_class(flags, model)
        given = {option: values[_parameter(option)] for option in self._options[chosen] if option.name in flags}
        selecting = [option.name for option in given if option.selects]
        if model is not None and selecting:
            raise click.UsageError(f"expected either --model or {selecting[0]}: each chooses a kind of study")
        foreign = self._list_foreign(chosen, flags)
        if foreign and selecting:
            raise click.UsageError(f"{foreign[0]} does not apply with {selecting[0]}")
        if foreign:
            raise click.UsageError(f"{foreign[0]} needs {_join_alternatives([*self._list_selectors(foreign[0])])}")
        return Choice(chosen, model, self._options[chosen], given, self._flags)

    def _find_class(self, flags: Sequence[str], model: str | None) -> type[ModelRequest]:
        """Return the class that the flags select. Of several, it is the one that has most of the other flags too."""
        selected = [
            each
            for each, options in self._options.items()
            if any(option.selects and option.name in flags for option in options)
        ]
        return min(selected, key=lambda each: len(self._list_foreign(each, flags)), default=request_named(model))

    def _list_foreign(self, request_class: type[ModelRequest], flags: Sequence[str]) -> list[str]:
        own = {option.name for option in self._options[request_class]}
        return [flag for flag in flags if flag not in own]

    def _list_selectors(self, flag: str) -> Iterator[str]:
        """Yield the ways to ask for the models that have this flag."""
        for each, options in self._options.items():
            if any(option.name == flag for option in options):
                yield from (f"--model {model}" for model in NAMED_MODELS if request_named(model) is each)
                yield from (option.name for option in options if option.selects)


def _join_alternatives(flags: Sequence[str]) -> str:
    return " or ".join(filter(None, [", ".join(flags[:-1]), flags[-1]]))


def _parameter(option: Option) -> str:
    return option.name.removeprefix("--").replace("-", "_")


def _is_given(option: Option, values: Mapping[str, Any]) -> bool:
    value = values[_parameter(option)]
    if option.type is bool and option.flag == option.name:
        return bool(value)
    return value not in (None, (), option.default)


def _make_option(option: Option) -> click.Option:
    names = [option.flag, _parameter(option)]
    if option.type is bool:
        return click.Option(names, is_flag=True, default=None, help=option.help)
    return click.Option(
        names,
        type=_make_type(option),
        nargs=option.length,
        multiple=option.is_repeatable,
        metavar=option.metavar,
        help=option.help,
    )


def _make_type(option: Option) -> Any:
    if option.choices:
        return click.Choice(option.choices)
    if (option.at_least, option.above, option.below) == (None, None, None):
        return option.type
    lowest = option.at_least if option.above is None else option.above
    return click.FloatRange(lowest, option.below, min_open=option.above is not None, max_open=option.below is not None)
