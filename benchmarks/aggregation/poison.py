"""The effect of one Byzantine client among ten, under each aggregation rule. Writes OUT.json and OUT.svg.

    python -m benchmarks.poison --seeds 3 --out docs/images/poisoned

The runs are those of `examples.poisoned`. A seed fixes the split, the initial weights and the batch order; there is no
privacy noise.
"""

import json
import platform
import tomllib
from pathlib import Path
from typing import Any

import click
import torch

from benchmarks.aggregation.poison_picture import draw
from examples.poisoned.__main__ import EXAMPLE, LARGEST_NORM, measure


def conditions(seeds: int) -> dict[str, Any]:
    """Return the benchmark's settings and versions."""
    settings = tomllib.loads((EXAMPLE.path / "without-privacy.toml").read_text(encoding="utf-8"))
    return {
        "seeds": seeds,
        "clients": 10,
        "liars": 1,
        "rounds": settings["rounds"],
        "max_update_norm": LARGEST_NORM,
        "python": platform.python_version(),
        "torch": torch.__version__,
    }


@click.command()
@click.option("--seeds", default=3, show_default=True, help="The number of seeds.")
@click.option("--out", type=click.Path(path_type=Path), default=Path("docs/images/poisoned"), show_default=True)
@click.option("--redraw", is_flag=True, help="Redraw the picture from OUT.json, without training.")
def main(seeds: int, out: Path, redraw: bool) -> None:
    """Measure the accuracy under each attack and aggregation rule, and draw the results."""
    json_file = out.with_suffix(".json")
    if not redraw:
        torch.set_num_threads(1)
        rows = []
        for row in measure(seeds):
            click.echo(f"{row['lie']}, {row['strategy']}: {row['mean']:.3f}", err=True)
            rows.append(row)
        measurements = {"conditions": conditions(seeds), "rows": rows}
        json_file.write_text(json.dumps(measurements, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
    measurements = json.loads(json_file.read_text(encoding="utf-8"))
    out.with_suffix(".svg").write_text(draw(measurements), encoding="utf-8")
    click.echo(json.dumps(measurements, indent=2, ensure_ascii=False))


if __name__ == "__main__":
    main()
