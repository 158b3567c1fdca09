"""The value of the option `--set`."""

from typing import Any

import click

from fedbucket.studies.propose.changes import parse_value


def parse_change(written: str) -> tuple[str, Any]:
    """Return a setting's path and its value."""
    name, equals, value = written.partition("=")
    if not equals:
        raise click.UsageError(f"--set {written}: expected SETTING=VALUE, such as train.learning_rate=0.1")
    return name, parse_value(value)
