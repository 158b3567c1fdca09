"""What privacy costs deep models: one that is trained from scratch, and an adapter. Writes OUT.json and OUT.svg.

    python -m benchmarks.deep_price --seeds 3 --out docs/images/deep-price

`examples/images` and `examples/lora_text` as `benchmarks.privacy_price` measures the small ones, for the unit of one
example. "Alone" is each client by itself, for as many epochs and without noise. Two processes share the work. A seed of
the images takes three quarters of an hour of one core, and one of the texts eight minutes. What is done stands in
OUT.json, and the same command with more seeds goes on from there.
"""

import json
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory
from typing import Any

import click
import torch

import examples.images.__main__ as images
import examples.lora_text.__main__ as lora_text
from benchmarks import require_modules
from benchmarks.privacy import price_picture
from benchmarks.privacy.privacy_price import Point, conditions, table
from examples.in_memory import Example, deal
from fedbucket.protocol.settings import FederationSettings

EXAMPLES = {
    "images, from scratch": Example(Path(str(images.__file__)).parent, images.dealt),
    "texts, an adapter": Example(Path(str(lora_text.__file__)).parent, lora_text.dealt),
}
CURVES = (("alone", None), ("no noise", None), ("example", 2.0), ("example", 8.0))  # each with its ε


def draw(found: dict[str, Any]) -> str:
    """Return the SVG of what was found."""
    notes = [
        "DP-SGD with four steps a round, as the examples have it. Alone: one client by itself, as long, without noise.",
        "The adapter (LoRA) stands on an encoder of 22.6 million weights that were trained elsewhere, on public texts.",
        f"Made by: python -m benchmarks.deep_price --seeds {len(found['conditions']['seeds'])}",
    ]
    return price_picture.draw(found, "What privacy costs deep models: accuracy by ε", notes)


def _measured(name: str, seed: int, curve: str, epsilon: float | None) -> Point:
    torch.set_num_threads(1)
    with TemporaryDirectory() as folder:
        dealt = deal(EXAMPLES[name], seed, Path(folder))
        settings = dealt.settings(epsilon)
        if curve == "alone":
            alone = [_alone(settings, client) for client in settings.roster]
        else:
            alone = [settings]
        return Point(name, curve, epsilon, seed, mean(map(dealt.federated, alone)))


def _alone(settings: FederationSettings, client: str) -> FederationSettings:
    """Return the settings with which one client trains as long as all do, by itself."""
    entries = tuple(entry for entry in settings.client if entry.id == client)
    return settings.model_copy(update={"client": entries, "round": settings.round.model_copy(update={"quorum": 1})})


def _measured_before(figures: Path, about: dict[str, Any]) -> dict[tuple[str, int], list[Point]]:
    """Return the points in a file of figures, by example and seed; none if they were made of other examples."""
    if figures.exists():
        found = json.loads(figures.read_text(encoding="utf-8"))
    else:
        found = {"conditions": {}}
    if any(found["conditions"].get(name) != about[name] for name in ("delta", "examples")):
        return {}
    points: dict[tuple[str, int], list[Point]] = {}
    for row in found["rows"]:
        for seed, accuracy in enumerate(row["accuracies"]):
            point = Point(row["example"], row["curve"], row["epsilon"], seed, accuracy)
            points.setdefault((row["example"], seed), []).append(point)
    return points


def _write(figures: Path, about: dict[str, Any], measured: dict[tuple[str, int], list[Point]]) -> None:
    complete = min(sum(example == name for example, _ in measured) for name in EXAMPLES)
    rows = table([point for one in sorted(measured) for point in measured[one]])
    found = {"conditions": about | {"seeds": list(range(complete))}, "rows": rows}
    figures.write_text(json.dumps(found, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


@click.command()
@click.option("--seeds", default=3, show_default=True, help="How many: 0, 1, …")
@click.option("--out", type=click.Path(path_type=Path), default=Path("docs/images/deep-price"), show_default=True)
@click.option("--redraw", is_flag=True, help="Draw the figures in OUT.json again, and measure nothing.")
def main(seeds: int, out: Path, redraw: bool) -> None:
    """Measure, and draw."""
    figures = out.with_suffix(".json")
    picture = out.with_suffix(".svg")
    if not redraw:
        require_modules("images", "mlxtend")
        require_modules("lora-text", "peft", "transformers")
        about = conditions(EXAMPLES, range(seeds))
        measured = _measured_before(figures, about)
        missing = [(name, seed) for seed in range(seeds) for name in EXAMPLES if (name, seed) not in measured]
        with ProcessPoolExecutor(2, get_context("spawn")) as pool:
            jobs = {one: [pool.submit(_measured, *one, *curve) for curve in CURVES] for one in missing}
            for one, parts in jobs.items():  # in order, so that an example's seeds in the file are always the first
                measured[one] = [part.result() for part in parts]
                _write(figures, about, measured)
                print("{}, seed {}".format(*one), flush=True)
    picture.write_text(draw(json.loads(figures.read_text(encoding="utf-8"))), encoding="utf-8")
    print(f"{figures}\n{picture}")


if __name__ == "__main__":
    main()
