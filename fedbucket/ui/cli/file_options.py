"""The options by which `new` and `predict` declare what a site would declare in `[file]` of its client.toml."""

from typing import Any

import click


def _refuse_empty(_context: click.Context, _option: click.Parameter, texts: tuple[str, ...]) -> tuple[str, ...]:
    if not all(map(str.strip, texts)):
        raise click.BadParameter("expected a name, got an empty text")
    return texts


_REPEATED: dict[str, Any] = {"multiple": True, "callback": _refuse_empty}
SHEET = click.Option(["--sheet", "sheets"], metavar="NAME", help="A workbook's sheet to read. Repeatable.", **_REPEATED)
SKIP_ROW = click.Option(
    ["--skip-row", "skip_rows"],
    metavar="LABEL",
    help="Skip each line whose first filled cell is this label, such as Total. Repeatable.",
    **_REPEATED,
)
