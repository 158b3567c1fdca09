"""The option that `client run` and `parent run` share."""

import click

EVERY = click.option(
    "--every",
    type=click.IntRange(min=1),
    help="Seconds between polls  [default: 1 while rounds close, rising to 60 while nothing happens]",
)
