"""`python -m examples.digits.study`: the digits at 200 clients with two classes each. Each round samples 20 clients."""

from pathlib import Path

import click

from examples.digits.__main__ import partition_data
from examples.prepare import federate

_SETTINGS = {"rounds": 100, "round.quorum": 15, "round.sample": 20}


@click.command()
@click.option("--seed", default=0, show_default=True, help="Fixes the split, the initial weights and the batch order.")
@click.option("--out", type=click.Path(path_type=Path), default=Path("runs/study"), show_default=True)
def main(seed: int, out: Path) -> None:
    """Simulate 100 rounds in memory, without privacy."""
    clients, test = partition_data(seed, "by-class", clients=200, classes_each=2)
    options = ["--simulate", "--no-baselines"]
    for name, value in _SETTINGS.items():
        options += ["--set", f"{name}={value}"]
    split = "each of 200 sites holds two of the ten classes"
    example = Path(__file__).parent
    federate(example, out, "study", seed, epsilon=None, clients=clients, test=test, split=split, options=options)


if __name__ == "__main__":
    main()
