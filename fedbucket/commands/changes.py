"""The value of the option `--set`."""

import tomllib
from typing import Any

import click


def parse_change(written: str) -> tuple[str, Any]:
    """Return a setting's path and its value, which is TOML, or else text that needs no quotes, or a number like .1."""
    name, equals, value = written.partition("=")
    if not equals:
        raise click.UsageError(f"--set {written}: expected SETTING=VALUE, such as train.learning_rate=0.1")
    try:
        return name, tomllib.loads(f"value = {value}")["value"]
    except tomllib.TOMLDecodeError:
        return name, float(f"0{value}") if value[:1] == "." and value[1:].isdecimal() else value
