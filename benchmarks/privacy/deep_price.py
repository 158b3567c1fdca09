"""Accuracy lost to privacy, for a deep model trained from scratch and for an adapter. Writes OUT.json and OUT.svg.

    python -m benchmarks.deep_price --seeds 3 --out docs/images/deep-price

Measures `examples/images` and `examples/lora_text` as `benchmarks.privacy_price` measures the small examples, with
example-level privacy. "Alone" is local-only training, for the same number of epochs and without noise. Two processes
share the work. On one core, a seed takes 45 minutes for the images and 8 minutes for the texts. Finished seeds are
saved in OUT.json, and the same command with more seeds resumes from there.
"""

import json
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from itertools import product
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
from examples.in_memory import Example, write_partition
from fedbucket.protocol.settings import FederationSettings

EXAMPLES = {
    "images, from scratch": Example(Path(str(images.__file__)).parent, images.partition_data),
    "texts, an adapter": Example(Path(str(lora_text.__file__)).parent, lora_text.partition_data),
}
# The runs per seed, as (curve, ε). The curve "example" is federated training with example-level privacy.
CURVES = (("alone", None), ("no noise", None), ("example", 2.0), ("example", 8.0))


def draw(measurements: dict[str, Any]) -> str:
    """Return the SVG of the benchmark's output."""
    notes = [
        "DP-SGD with four steps a round, as the examples have it. Alone: one site, for equal epochs, without noise.",
        "The adapter (LoRA) stands on an encoder of 22.6 million weights that were trained elsewhere, on public texts.",
        f"Made by: python -m benchmarks.deep_price --seeds {len(measurements['conditions']['seeds'])}",
    ]
    return price_picture.draw(measurements, "What privacy costs deep models: accuracy by ε", notes)


def _measure_point(name: str, seed: int, curve: str, epsilon: float | None) -> Point:
    torch.set_num_threads(1)
    with TemporaryDirectory() as folder:
        sites = write_partition(EXAMPLES[name], seed, Path(folder))
        settings = sites.settings(epsilon)
        if curve == "alone":
            federations = [_local_only_settings(settings, client) for client in settings.roster]
        else:
            federations = [settings]
        # `federated` runs a whole study, and returns the accuracy of its last model.
        accuracy = mean(sites.federated(federation) for federation in federations)
        return Point(name, curve, epsilon, seed, accuracy)


def _local_only_settings(settings: FederationSettings, client: str) -> FederationSettings:
    """Return the settings with only one client on the roster."""
    entries = tuple(entry for entry in settings.client if entry.id == client)
    return settings.model_copy(update={"client": entries, "round": settings.round.model_copy(update={"quorum": 1})})


def _read_saved_points(json_file: Path, current_conditions: dict[str, Any]) -> dict[tuple[str, int], list[Point]]:
    """Return the saved points by (example, seed). The result is empty if they were measured under other conditions."""
    if not json_file.exists():
        return {}
    saved = json.loads(json_file.read_text(encoding="utf-8"))
    for name in ("delta", "examples"):
        if saved["conditions"].get(name) != current_conditions[name]:
            return {}
    points: dict[tuple[str, int], list[Point]] = {}
    for row in saved["rows"]:
        for seed, accuracy in enumerate(row["accuracies"]):
            point = Point(row["example"], row["curve"], row["epsilon"], seed, accuracy)
            points.setdefault((row["example"], seed), []).append(point)
    return points


def _write(json_file: Path, current_conditions: dict[str, Any], measured: dict[tuple[str, int], list[Point]]) -> None:
    seeds_per_example = Counter(example for example, _ in measured)
    complete_seeds = min(seeds_per_example[name] for name in EXAMPLES)
    points = []
    for key in sorted(measured):
        points += measured[key]
    content = {"conditions": current_conditions | {"seeds": list(range(complete_seeds))}, "rows": table(points)}
    json_file.write_text(json.dumps(content, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


@click.command()
@click.option("--seeds", default=3, show_default=True, help="The number of seeds.")
@click.option("--out", type=click.Path(path_type=Path), default=Path("docs/images/deep-price"), show_default=True)
@click.option("--redraw", is_flag=True, help="Redraw the picture from OUT.json, without training.")
def main(seeds: int, out: Path, redraw: bool) -> None:
    """Measure the accuracy of both deep models at each ε, and draw the results."""
    json_file = out.with_suffix(".json")
    svg_file = out.with_suffix(".svg")
    if not redraw:
        require_modules("images", "mlxtend")
        require_modules("lora-text", "peft", "transformers")
        current_conditions = conditions(EXAMPLES, range(seeds))
        measured = _read_saved_points(json_file, current_conditions)
        with ProcessPoolExecutor(2, get_context("spawn")) as pool:
            jobs = {}
            for seed, name in product(range(seeds), EXAMPLES):
                if (name, seed) not in measured:
                    jobs[name, seed] = [pool.submit(_measure_point, name, seed, *curve) for curve in CURVES]
            for (name, seed), futures in jobs.items():  # in order, so that the saved seeds have no gaps
                measured[name, seed] = [future.result() for future in futures]
                _write(json_file, current_conditions, measured)
                print(f"{name}, seed {seed}", flush=True)
    svg_file.write_text(draw(json.loads(json_file.read_text(encoding="utf-8"))), encoding="utf-8")
    print(f"{json_file}\n{svg_file}")


if __name__ == "__main__":
    main()
