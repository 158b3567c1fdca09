"""DP-SGD for a CNN on digits, in three ways: fedbucket, a federation of Opacus clients, and Opacus on pooled data.

    python -m benchmarks.cnn_opacus --seeds 3 --out docs/images/cnn-opacus

All three use the same split, initial weights, sampling probability, noise multiplier, clip norm, learning rate and
number of steps. The noise multiplier is calibrated with dp-accounting's PLD accountant, and the ε of Opacus's
accountants is printed too. In the Opacus federation, each client uses GradSampleModule and DPOptimizer on Poisson
samples, with the same proximal term as fedbucket, and the models are weighted by their numbers of examples.

Opacus on pooled data is an upper bound on the accuracy of both federations, because a trusted party adds noise only
once. In a federation, each of K clients adds noise, so the total noise is √K times as large. Opacus is installed under
--cache, with the same build of torch. Writes OUT.json and OUT.svg.
"""

import json
import os
import platform
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from benchmarks.environments import opacus_python
from examples.cnn import __main__ as cnn
from examples.in_memory import Example, Partition, write_partition
from fedbucket.client.privacy.accounting import epsilon
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.mechanisms.dp_sgd import DpSgdMechanism

EXAMPLE = Example(Path(str(cnn.__file__)).parent, cnn.partition_data)
EPSILON = 8.0
TOLERANCE = 0.02  # the tolerated difference from the Opacus federation's mean accuracy
WAYS = ("fedbucket", "Opacus at the sites", "Opacus on pooled data")


def measure_curves(seed: int) -> dict[str, list[float]]:
    """Train in each of the `WAYS`, and return the accuracy of every model, starting with model 0. Needs Opacus."""
    import torch

    from benchmarks.privacy.opacus_training import train_federated, train_pooled

    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        sites = write_partition(EXAMPLE, seed, Path(folder))
        mechanism = calibrate_mechanism(sites)
        fedbucket_curve = [sites.accuracy_of(weight_file) for weight_file in sites.models(mechanism.settings)]
        torch.manual_seed(seed)  # seeds Opacus's samples and noise
        opacus_curve = [sites.accuracy(model) for model in train_federated(sites, mechanism)]
        pooled_curve = [sites.accuracy(model) for model in train_pooled(sites, mechanism)]
    return dict(zip(WAYS, (fedbucket_curve, opacus_curve, pooled_curve), strict=True))


def calibrate_mechanism(partition: Partition) -> DpSgdMechanism:
    """Return a client's DP-SGD mechanism at the benchmark's ε."""
    settings = partition.settings(EPSILON)
    mechanism = mechanism_of(settings, settings.roster[0])
    assert isinstance(mechanism, DpSgdMechanism)
    return mechanism


def compute_epsilons(mechanism: DpSgdMechanism) -> dict[str, float]:
    """Return the ε of a whole run by fedbucket's accountant and by Opacus's, at the settings' δ; needs Opacus."""
    from opacus.accountants import PRVAccountant, RDPAccountant

    event = mechanism.event
    rounds = mechanism.settings.rounds
    delta = mechanism.privacy.delta
    epsilons = {"fedbucket": epsilon([event] * rounds, delta)}
    for name, accountant in {"Opacus, PRV": PRVAccountant(), "Opacus, RDP": RDPAccountant()}.items():
        accountant.history = [(event.noise_multiplier, event.sampling_probability, rounds * event.steps)]
        epsilons[name] = accountant.get_epsilon(delta)
    return {name: round(float(value), 4) for name, value in epsilons.items()}


def describe_conditions(seeds: int) -> dict[str, Any]:
    """Return the training settings, the machine and the versions; needs Opacus."""
    import opacus
    import torch

    with tempfile.TemporaryDirectory() as folder:
        sites = write_partition(EXAMPLE, 0, Path(folder))
        mechanism = calibrate_mechanism(sites)
        model = sites.task.model(0)
        return {
            "seeds": seeds,
            "unit": mechanism.privacy.unit,
            "adjacency": mechanism.privacy.adjacency,
            "delta": mechanism.privacy.delta,
            "epsilon": compute_epsilons(mechanism),
            "noise_multiplier": mechanism.event.noise_multiplier,
            "sampling_probability": mechanism.event.sampling_probability,
            "steps_in_a_round": mechanism.event.steps,
            "rounds": mechanism.settings.rounds,
            "clip_norm": mechanism.privacy.clip_norm,
            "learning_rate": mechanism.settings.train.learning_rate,
            "clients": len(sites.clients),
            "training_examples": sum(len(part) for part in sites.clients.values()),
            "test_examples": len(sites.test),
            "weights": sum(parameter.numel() for parameter in model.parameters()),
            "machine": platform.processor() or platform.machine(),
            "cores": os.cpu_count(),
            "python": platform.python_version(),
            "torch": torch.__version__,
            "opacus": opacus.__version__,
        }


def summarize_runs(runs: list[dict[str, list[float]]]) -> list[dict[str, Any]]:
    """Return a row for each of the `WAYS`: each seed's final accuracy, and the mean accuracy after every round."""
    rows = []
    for way in WAYS:
        final_accuracies = [round(run[way][-1], 4) for run in runs]
        curves = [run[way] for run in runs]
        by_round = [round(statistics.mean(accuracies), 4) for accuracies in zip(*curves, strict=True)]
        rows.append(
            {
                "name": way,
                "mean": round(statistics.mean(final_accuracies), 4),
                "accuracies": final_accuracies,
                "by_round": by_round,
            }
        )
    return rows


def run_worker(python: Path, *arguments: str) -> Iterator[str]:
    """Run this module as a worker with the interpreter `python`, and yield its output line by line."""
    root = Path(__file__).parents[2]
    command = [str(python), "-W", "ignore", "-m", "benchmarks.privacy.cnn_opacus", "--worker", *arguments]
    with subprocess.Popen(command, cwd=root, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield from process.stdout
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)


def measure_and_print(seeds: int) -> None:
    """Print the progress, and then all results as one line of JSON."""
    start = time.perf_counter()
    runs = []
    for seed in range(seeds):
        runs.append(measure_curves(seed))
        final_accuracies = ", ".join(f"{way} {curve[-1]:.3f}" for way, curve in runs[-1].items())
        print(f"{time.perf_counter() - start:5.0f} s  seed {seed}: {final_accuracies}", flush=True)
    rows = summarize_runs(runs)
    fedbucket_row, opacus_row, _ = rows
    difference = round(fedbucket_row["mean"] - opacus_row["mean"], 4)
    verdict = {"difference": difference, "within": TOLERANCE, "kept": abs(difference) <= TOLERANCE}
    print(json.dumps({"conditions": describe_conditions(seeds), "rows": rows, "fedbucket_and_opacus": verdict}))


@click.command()
@click.option("--seeds", default=3, show_default=True, help="The number of seeds.")
@click.option("--out", type=click.Path(path_type=Path), default=Path("docs/images/cnn-opacus"), show_default=True)
@click.option("--cache", type=click.Path(path_type=Path), default=Path(".cache/benchmarks"), show_default=True)
@click.option("--redraw", is_flag=True, help="Redraw the picture from OUT.json, without training.")
@click.option("--worker", "is_worker", is_flag=True, hidden=True)
def main(seeds: int, out: Path, cache: Path, redraw: bool, is_worker: bool) -> None:
    """Measure the accuracy of fedbucket and of Opacus in each round, and draw the curves."""
    if is_worker:
        measure_and_print(seeds)
        return
    from benchmarks.privacy.cnn_picture import draw

    json_file = out.with_suffix(".json")
    if not redraw:
        results_line = ""
        for line in run_worker(opacus_python(cache), "--seeds", str(seeds)):
            if line.startswith("{"):
                results_line = line
            else:
                click.echo(line, nl=False, err=True)
        results = json.loads(results_line)
        json_file.write_text(json.dumps(results, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")
    measurements = json.loads(json_file.read_text(encoding="utf-8"))
    out.with_suffix(".svg").write_text(draw(measurements), encoding="utf-8")
    print(json.dumps(measurements, indent=2, ensure_ascii=False))


if __name__ == "__main__":
    main()
