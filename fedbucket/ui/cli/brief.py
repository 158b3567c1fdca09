"""Terminal output that the commands share: a headline with a few fields, notices, and the next step."""

import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence

import click

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.shell import WIDTH
from fedbucket.protocol.visible import escape_invisible

_MAX_LINES = 3  # the headline and each field are cut off after this many lines


def echo_lines(lines: Iterable[str]) -> None:
    """Print lines, with their invisible characters escaped."""
    for line in lines:
        click.echo(escape_invisible(line))


def echo_notice(notice: Notice) -> None:
    """Print a notice on standard error, without wrapping it."""
    click.echo(escape_invisible(notice.line), err=True)


def wrap(text: str, indent: str = "") -> list[str]:
    """Return a text in lines that fit the width. No word is broken, so that names and digests can be copied."""
    hanging = f"{indent}  "
    return textwrap.wrap(
        escape_invisible(text),
        WIDTH,
        initial_indent=indent,
        subsequent_indent=hanging,
        break_long_words=False,
        break_on_hyphens=False,
    )


def format_list(heading: str, items: Sequence[str]) -> Iterator[str]:
    """Yield a heading and its indented items; nothing if there are none."""
    if items:
        yield from wrap(heading)
    for entry in items:
        yield from wrap(entry, "  ")


def format_summary(headline: str, fields: Mapping[str, str]) -> Iterator[str]:
    """Yield a headline and aligned fields, each cut off after a few lines."""
    yield from _shorten(headline, first_indent="", hanging_indent="  ")
    width = max(map(len, fields), default=0)
    for name, value in fields.items():
        prefix = f"  {name.ljust(width)}  "
        yield from _shorten(value, first_indent=prefix, hanging_indent=" " * len(prefix))


def format_notices(notices: Iterable[Notice]) -> Iterator[str]:
    """Yield the wrapped lines of each notice and of its snippet. Nothing is cut off."""
    for notice in notices:
        yield from wrap(notice.line)
        yield from notice.snippet_lines


def _shorten(text: str, first_indent: str, hanging_indent: str) -> list[str]:
    return textwrap.wrap(
        escape_invisible(text),
        WIDTH,
        initial_indent=first_indent,
        subsequent_indent=hanging_indent,
        break_on_hyphens=False,
        max_lines=_MAX_LINES,
        placeholder=" …",
    )
