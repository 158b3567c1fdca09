"""Compare the accuracy under each value of `privacy.debias`, in settings where the privacy noise dominates.

    python -m benchmarks.debias --seeds 5

The Ornstein-Uhlenbeck mechanism adds Gaussian noise, and also pulls an update towards the global model. "exact" undoes
that pull, "none" keeps it, and "optimal" shrinks the update according to its noise.

The digits example is trained with FedAvg under each value of `privacy.debias`, and all other settings are the same.
Secure aggregation is off, because it allows only "exact". A seed fixes the split and the initial weights, and the noise
is always new.
"""

import statistics
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import click
import torch

from benchmarks.privacy.privacy_price import DELTA, EXAMPLES, settings_of
from examples.in_memory import write_partition
from fedbucket.protocol.settings import FederationSettings

CHOICES = ("exact", "none", "optimal")
GUARANTEES = (("example", 0.5), ("example", 2.0), ("client", 32.0))  # the protected unit, and ε


def with_debias(settings: FederationSettings, choice: str) -> FederationSettings:
    """Return the settings with this value of `privacy.debias`."""
    content = settings.model_dump()
    content["privacy"]["debias"] = choice
    return FederationSettings.model_validate(content)


def measure(seed: int) -> Iterator[tuple[str, str, float]]:
    """Yield each run's privacy guarantee, its value of `privacy.debias`, and its final test accuracy."""
    with tempfile.TemporaryDirectory() as folder:
        sites = write_partition(EXAMPLES["digits"], seed, Path(folder))
        for unit, epsilon in GUARANTEES:
            guarantee = f"ε = {epsilon:g} per {unit}, δ = {DELTA:g}"
            settings = settings_of(sites, unit, epsilon)
            for choice in CHOICES:
                yield guarantee, choice, sites.federated(with_debias(settings, choice))


@click.command()
@click.option("--seeds", type=click.IntRange(2), default=5, show_default=True, help="The number of seeds.")
def main(seeds: int) -> None:
    """Print the mean accuracy and its standard error for each guarantee and choice."""
    torch.set_num_threads(1)
    accuracies = defaultdict(list)
    for seed in range(seeds):
        for guarantee, choice, accuracy in measure(seed):
            accuracies[guarantee, choice].append(accuracy)
    for (guarantee, choice), values in accuracies.items():
        error = statistics.stdev(values) / seeds**0.5
        print(f"{guarantee:32} {choice:8} {statistics.mean(values):.3f} ± {error:.3f}")


if __name__ == "__main__":
    main()
