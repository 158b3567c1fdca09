"""Accuracy by ε, with example-level and with client-level privacy. Writes OUT.json and OUT.svg.

    python -m benchmarks.privacy_price --seeds 5 --out docs/images/privacy-price

Three studies from `examples/` run through the production handlers, with buckets in memory.

- Unit "example": the study's private settings (one full-batch step per round, or DP-SGD).
- Unit "client": the study's non-private settings, with noise added and each update clipped to `CLIP_NORM`. That norm
  was chosen among 0.3, 1 and 3 on seed 100, which is not used here.
- "No noise": the study without privacy. "Alone" (local-only) and "pooled" are trained to convergence.

A seed fixes the split, the initial weights and the batch order. The noise comes from the operating system.
"""

import json
import os
import platform
import statistics
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import torch

import examples.breast_cancer.__main__ as breast_cancer
import examples.cnn.__main__ as cnn
import examples.digits.__main__ as digits
from benchmarks.privacy import price_picture
from examples.in_memory import Example, Partition, write_partition
from fedbucket.protocol.settings import FederationSettings

EXAMPLES = {
    "digits": Example(Path(str(digits.__file__)).parent, digits.partition_data),
    "breast cancer": Example(Path(str(breast_cancer.__file__)).parent, breast_cancer.partition_data),
    "digits, CNN": Example(Path(str(cnn.__file__)).parent, cnn.partition_data),
}
EPSILONS = {"example": (0.5, 1.0, 2.0, 4.0, 8.0), "client": (8.0, 32.0, 128.0, 512.0)}
ADJACENCY = {"example": "add-or-remove", "client": "replace-one"}
DELTA = 1e-5
CLIP_NORM = 0.3


@dataclass(frozen=True)
class Point:
    """One run's settings, and the test accuracy of its last model.

    Attributes:
        example: the name of a study in `EXAMPLES`. It is unrelated to the privacy unit "example", which is one row.
        curve: the privacy unit ("example" or "client"), or a baseline ("pooled", "alone" or "no noise").
        epsilon: None for a baseline.
    """

    example: str
    curve: str
    epsilon: float | None
    seed: int
    accuracy: float


def settings_of(partition: Partition, unit: str, epsilon: float) -> FederationSettings:
    """Return the study's settings with a guarantee of (`epsilon`, DELTA) for the privacy unit `unit`."""
    if unit == "example":
        return partition.settings(epsilon)
    privacy = {
        "mechanism": "ornstein-uhlenbeck",
        "unit": "client",
        "epsilon": epsilon,
        "delta": DELTA,
        "clip_norm": CLIP_NORM,
    }
    non_private = partition.settings(epsilon=None)
    return FederationSettings.model_validate(non_private.model_dump() | {"privacy": privacy})


def measure(
    examples: Mapping[str, Example], seeds: range, epsilons: dict[str, tuple[float, ...]], rounds: int | None = None
) -> Iterator[Point]:
    """Yield the result of every run of every example study, seed by seed.

    Args:
        epsilons: the values of ε to measure, by privacy unit.
        rounds: overrides each study's number of rounds.
    """
    for seed in seeds:
        for name, example in examples.items():
            with tempfile.TemporaryDirectory() as folder:
                study = write_partition(example, seed, Path(folder))
                clients = list(study.clients)
                # `baseline` and `federated` each train a model, and return its test accuracy.
                yield Point(name, "pooled", None, seed, study.baseline(clients))
                local_only = statistics.mean(study.baseline([client]) for client in clients)
                yield Point(name, "alone", None, seed, local_only)
                noiseless = study.federated(_with_rounds(study.settings(epsilon=None), rounds))
                yield Point(name, "no noise", None, seed, noiseless)
                for unit, unit_epsilons in epsilons.items():
                    for epsilon in unit_epsilons:
                        settings = _with_rounds(settings_of(study, unit, epsilon), rounds)
                        assert settings.privacy.mechanism != "none"
                        assert settings.privacy.delta == DELTA
                        assert settings.privacy.adjacency == ADJACENCY[unit]
                        yield Point(name, unit, epsilon, seed, study.federated(settings))


def _with_rounds(settings: FederationSettings, rounds: int | None) -> FederationSettings:
    if rounds is None:
        return settings
    return FederationSettings.model_validate(settings.model_dump() | {"rounds": rounds})


def table(points: list[Point]) -> list[dict[str, Any]]:
    """Return a row for every example, curve and ε: accuracies by seed, and their mean and range."""
    groups: dict[tuple[str, str, float | None], list[Point]] = {}
    for point in points:
        groups.setdefault((point.example, point.curve, point.epsilon), []).append(point)
    rows = []
    for (example, curve, epsilon), runs in groups.items():
        accuracies = [round(point.accuracy, 4) for point in runs]
        if epsilon is not None:
            guarantee = {"unit": curve, "adjacency": ADJACENCY[curve], "delta": DELTA}
        else:
            guarantee = {}
        figures = {
            "mean": round(statistics.mean(accuracies), 4),
            "lowest": min(accuracies),
            "highest": max(accuracies),
            "accuracies": accuracies,
        }
        rows.append({"example": example, "curve": curve, "epsilon": epsilon} | guarantee | figures)
    return rows


def conditions(examples: Mapping[str, Example], seeds: range) -> dict[str, Any]:
    """Return the examples' sizes, the machine and the versions."""
    sizes = {}
    for name, example in examples.items():
        with tempfile.TemporaryDirectory() as folder:
            study = write_partition(example, seeds[0], Path(folder))
            settings = study.settings(epsilon=1.0)  # the sizes are the same for any ε
            trainable = (weight for weight in study.task.model(seed=0).parameters() if weight.requires_grad)
            sizes[name] = {
                "clients": len(settings.client),
                "training_examples": sum(entry.examples for entry in settings.client),
                "test_examples": len(study.test),
                "weights": sum(weight.numel() for weight in trainable),
                "rounds": settings.rounds,
            }
    return {
        "seeds": list(seeds),
        "delta": DELTA,
        "examples": sizes,
        "machine": platform.processor() or platform.machine(),
        "cores": os.cpu_count(),
        "python": platform.python_version(),
        "torch": torch.__version__,
    }


def draw(measurements: dict[str, Any]) -> str:
    """Return the SVG of the benchmark's output."""
    # "One example" and "One site" name the privacy units. In "the example's own settings", the example is the study.
    notes = [
        "One example: the example's own settings; Ornstein-Uhlenbeck noise on one full-batch step a round, for the CNN "
        "DP-SGD.",
        "One site: Ornstein-Uhlenbeck noise on several local epochs, differences clipped to "
        f"{measurements['conditions']['client_clip_norm']:g}. Alone and pooled: to convergence, no noise.",
        f"Made by: python -m benchmarks.privacy_price --seeds {len(measurements['conditions']['seeds'])}",
    ]
    return price_picture.draw(measurements, "What privacy costs: accuracy by ε", notes)


@click.command()
@click.option("--seeds", default=5, show_default=True, help="The number of seeds.")
@click.option("--out", type=click.Path(path_type=Path), default=Path("docs/images/privacy-price"), show_default=True)
@click.option("--redraw", is_flag=True, help="Redraw OUT.svg from the results in OUT.json, without measuring.")
def main(seeds: int, out: Path, redraw: bool) -> None:
    """Measure accuracy by ε, and write OUT.json and OUT.svg."""
    torch.set_num_threads(1)
    json_file = out.with_suffix(".json")
    svg_file = out.with_suffix(".svg")
    if not redraw:
        start = time.perf_counter()
        points = []
        for point in measure(EXAMPLES, range(seeds), EPSILONS):
            points.append(point)
            if point.epsilon is None:
                budget = ""
            else:
                budget = f" ε = {point.epsilon:g} (δ = {DELTA:g})"
            elapsed = time.perf_counter() - start
            print(f"{elapsed:5.0f} s  seed {point.seed}  {point.example}, {point.curve}{budget}: {point.accuracy:.3f}")
        run_conditions = conditions(EXAMPLES, range(seeds)) | {"client_clip_norm": CLIP_NORM}
        measurements = {"conditions": run_conditions, "rows": table(points)}
        json_file.write_text(json.dumps(measurements, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
    svg_file.write_text(draw(json.loads(json_file.read_text(encoding="utf-8"))), encoding="utf-8")
    print(f"{json_file}\n{svg_file}")


if __name__ == "__main__":
    main()
