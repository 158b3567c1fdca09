"""Print and save a benchmark's results."""

import json
from pathlib import Path
from typing import Any

import click


def publish(figures: Any, out: Path | None) -> None:
    """Print the figures as JSON, and also write them to the file `out` if there is one."""
    text = json.dumps(figures, indent=2, ensure_ascii=False)
    click.echo(text)
    if out is not None:
        out.write_text(text + "\n", encoding="utf-8")
