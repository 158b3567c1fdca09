"""Turn the options that each kind of model declares into click options, and their values into a `ModelRequest`.

`fedbucket new` and `fedbucket start` use this. Each kind of study has one subclass of `ModelRequest`, its request
class. A *selector* is an option that chooses the kind, as `--validate` chooses a validation. A request class lists
its `options` for `new`, and its `study_options` for `start`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import click

from fedbucket.protocol.errors import FedbucketError, OpenQuestions, RequestError
from fedbucket.protocol.settings.tables.models import MODELS
from fedbucket.protocol.visible import escape_invisible
from fedbucket.table_models.proposals.choice import list_request_classes, request_named
from fedbucket.table_models.proposals.options import FindModel, Option
from fedbucket.table_models.proposals.request import ModelRequest, Scope

REQUEST_CLASSES = list_request_classes()
_ALL_OPTIONS = [option for kind in REQUEST_CLASSES for option in (*kind.options, *kind.study_options)]
_MODELS_WITH_SELECTOR = {option.selects for option in _ALL_OPTIONS}
NAMED_MODELS = [model for model in MODELS if model not in _MODELS_WITH_SELECTOR]
"""The choices of `--model`. A model that has an option of its own, such as `--validate`, is not among them."""


@dataclass(frozen=True)
class Choice:
    """The kind of study that a command line asks for.

    Attributes:
        model: the value of `--model`.
        options: this kind's options in the command.
        given: the value of each option that the user has given.
        flags: for error messages, the flag that sets each of the request fields that all kinds of study share.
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
        """The study that an option such as `--validate STUDY` names, and the new study's `table.model`; else None."""
        for option, value in self.given.items():
            if option.names_study:
                return value, str(option.selects)
        return None

    def build_request(self, scope: Scope, find_model: FindModel) -> ModelRequest:
        """Return the request; raises UsageError if its options contradict each other."""
        values = {option.field: value for option, value in self.given.items() if option.field is not None}
        try:
            request = self.request_class.from_options(self.model, values, find_model)
            request.check(scope)
        except RequestError as error:
            raise click.UsageError(escape_invisible(self._describe_error(error))) from error
        return request

    @contextmanager
    def naming_flags(self) -> Iterator[None]:
        """Replace a RequestError by an error that names this command's flags."""
        try:
            yield
        except OpenQuestions:
            raise
        except RequestError as error:
            raise FedbucketError(self._describe_error(error)) from error

    def _describe_error(self, error: RequestError) -> str:
        """Return the error's message, with flags in place of the names of request fields."""
        usages = dict(self.flags)  # by field, its flag and any placeholder, such as "--validate STUDY"
        for option in self.options:
            if option.field is not None:
                usages[option.field] = f"{option.name} {option.metavar or ''}".strip()
        related = [usages[field] for field in error.related if field in usages]  # the options that the remedy refers to
        usage = usages.get(error.field, error.field)
        flag, _, _placeholder = usage.partition(" ")
        message = f"{flag}: {error.problem}"
        if related:
            message += f" (see {', '.join(related)})"
        return message


class RequestOptions:
    """The options of all kinds of model in one command.

    Args:
        select: a function that returns the options which this command offers for a request class.
        flags: for error messages, the flag that sets each of the request fields that all kinds of study share.
    """

    def __init__(self, select: Callable[[type[ModelRequest]], Sequence[Option]], flags: Mapping[str, str]) -> None:
        self._options = {request_class: select(request_class) for request_class in REQUEST_CLASSES}
        self._flags = flags

    @property
    def sections(self) -> dict[str, list[click.Option]]:
        """The options under each kind's heading."""
        sections = {}
        for request_class, options in self._options.items():
            if options:
                sections[request_class.title] = [_make_option(option) for option in options]
        return sections

    def choose(self, values: Mapping[str, Any], model: str | None = None) -> Choice:
        """Return the kind of study that the parsed options ask for; raises UsageError if one does not apply to it."""
        all_options = [option for options in self._options.values() for option in options]
        given_options = [option for option in all_options if _is_given(option, values)]
        flags = list(dict.fromkeys(option.name for option in given_options))  # several kinds may share a flag
        kind = self._find_class(flags, model)
        given_values = {
            option: values[_parameter_name(option)] for option in self._options[kind] if option.name in flags
        }

        selectors = [option.name for option in given_values if option.selects]
        if model is not None and selectors:
            raise click.UsageError(f"expected either --model or {selectors[0]}: each chooses a kind of study")
        inapplicable_flags = self._list_inapplicable(kind, flags)
        if inapplicable_flags and selectors:
            raise click.UsageError(f"{inapplicable_flags[0]} does not apply with {selectors[0]}")
        if inapplicable_flags:
            alternatives = _join_alternatives(list(self._list_selectors(inapplicable_flags[0])))
            raise click.UsageError(f"{inapplicable_flags[0]} needs {alternatives}")
        return Choice(kind, model, self._options[kind], given_values, self._flags)

    def _find_class(self, flags: Sequence[str], model: str | None) -> type[ModelRequest]:
        """Return the request class that the flags select; of several, the one that accepts the most flags."""
        candidates = []
        for request_class, options in self._options.items():
            if any(option.selects and option.name in flags for option in options):
                candidates.append(request_class)
        if not candidates:
            return request_named(model)  # without --model, the default kind
        return min(candidates, key=lambda candidate: len(self._list_inapplicable(candidate, flags)))

    def _list_inapplicable(self, request_class: type[ModelRequest], flags: Sequence[str]) -> list[str]:
        """Return the flags that are not options of this kind of study."""
        accepted_flags = {option.name for option in self._options[request_class]}
        return [flag for flag in flags if flag not in accepted_flags]

    def _list_selectors(self, flag: str) -> Iterator[str]:
        """Yield each option, such as `--model glm`, that selects a kind of study to which `flag` applies."""
        for request_class, options in self._options.items():
            if any(option.name == flag for option in options):
                yield from (f"--model {model}" for model in NAMED_MODELS if request_named(model) is request_class)
                yield from (option.name for option in options if option.selects)


def _join_alternatives(flags: Sequence[str]) -> str:
    if len(flags) == 1:
        return flags[0]
    return f"{', '.join(flags[:-1])} or {flags[-1]}"


def _parameter_name(option: Option) -> str:
    return option.name.removeprefix("--").replace("-", "_")


def _is_given(option: Option, values: Mapping[str, Any]) -> bool:
    """Return whether the user has set an option. False counts only if it can come from a flag such as `--no-pairs`."""
    value = values[_parameter_name(option)]
    has_negative_form = option.flag != option.name  # the flag "--x/--no-x" has the name "--x"
    if option.type is bool and not has_negative_form:
        return bool(value)
    return value not in (None, (), option.default)


def _make_option(option: Option) -> click.Option:
    names = [option.flag, _parameter_name(option)]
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
    has_maximum = option.below is not None
    if option.above is not None:
        return click.FloatRange(option.above, option.below, min_open=True, max_open=has_maximum)
    return click.FloatRange(option.at_least, option.below, max_open=has_maximum)
