"""Parse the value of the option `--set`."""

from typing import Any

import click

from fedbucket.studies.propose.changes import parse_value


def parse_change(written: str) -> tuple[str, Any]:
    """Split SETTING=VALUE into the setting's dotted name and its parsed value."""
    name, equals, value = written.partition("=")
    if not equals:
        raise click.UsageError(f"--set {written}: expected SETTING=VALUE, such as train.learning_rate=0.1")
    return name, parse_value(value)
