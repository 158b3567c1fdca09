"""Render this folder's templates as self-contained HTML pages."""

from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined

from fedbucket.protocol.visible import escape_invisible
from fedbucket.reports.render import wide_tables

_TEMPLATES = Environment(
    loader=PackageLoader("fedbucket.reports.render"), autoescape=True, undefined=StrictUndefined, trim_blocks=True
)
_TEMPLATES.globals.update(wide_tables=wide_tables)


def fill(template: str, /, **values: Any) -> str:
    """Render a template. Invisible characters in users' text are made visible."""
    return escape_invisible(_TEMPLATES.get_template(template).render(**values))
