"""How peak memory grows with the size of a frozen bfloat16 base model, compared with a plain PyTorch step.

    python -m benchmarks.training.frozen_base --mib 1024 --json OUT

fedbucket runs two private rounds of three clients in one process, with its preflight and evaluation. Each peak is
measured in a separate process.
"""

import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

import click
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.aggregation.memory import peak_mib
from benchmarks.printing import publish
from fedbucket.learners.kind import Functions
from fedbucket.local.run import run_federation
from fedbucket.networks.pytorch.model_weights.frozen_weights import list_frozen
from fedbucket.networks.pytorch.model_weights.tensor_digests import checksum_of, digest_of
from fedbucket.studies.create import new_federation

_SMALL_MIB = 32  # the size of one frozen tensor; growth is measured against a base of one such tensor


class Model(nn.Module):
    """A linear head, and a frozen base of `mib` MiB. Only eight values of the base are used, to scale the inputs."""

    def __init__(self, mib: int) -> None:
        super().__init__()
        tensors = (torch.ones(4096, 4096, dtype=torch.bfloat16) for _ in range(mib // _SMALL_MIB))
        self.base = nn.ParameterList(nn.Parameter(tensor, requires_grad=False) for tensor in tensors)
        self.head = nn.Linear(8, 2)

    def forward(self, inputs: Tensor) -> Tensor:
        scales = self.base[0][0, :8].float()
        scores: Tensor = self.head(inputs * scales)
        return scores


def data(source: str, split: str) -> TensorDataset:
    """Return the same hundred rows for every source and split."""
    inputs = torch.randn(100, 8, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, (inputs[:, 0] > 0).long())


def train(system: str, mib: int) -> None:
    """Train the head."""
    if system == "pytorch":
        inputs, targets = data("", "train").tensors
        nn.functional.cross_entropy(Model(mib)(inputs), targets).backward()  # type: ignore[no-untyped-call]
        return
    with tempfile.TemporaryDirectory() as scratch:
        new_federation(Path(scratch, "study"), epsilon=4.0)
        tasks: Functions = {"model": partial(Model, mib), "data": data}
        settings = Path(scratch, "study", "federation.toml")
        run_federation(settings, Path(scratch, "run"), baselines=False, changes={"rounds": 2}, tasks=tasks)


def time_checks(mib: int) -> dict[str, float]:
    """Return the CPU seconds per round of checking that the frozen weights are unchanged.

    The check takes one digest of all frozen tensors, and a checksum of each before and after loading the global model.
    """
    base = list_frozen(Model(mib))
    start = time.process_time()
    digest_of(base)
    digest_end = time.process_time()
    for _ in range(2):
        for tensor in base.values():
            checksum_of(tensor)
    return {"digest": round(digest_end - start, 2), "checksums": round(time.process_time() - digest_end, 2)}


@click.command()
@click.option("--mib", default=1024, show_default=True, help="The size of the frozen base model, in MiB.")
@click.option("--system", type=click.Choice(["fedbucket", "pytorch"]), hidden=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(mib: int, system: str | None, out: Path | None) -> None:
    """Print each system's peak memory, and how many MiB the peak grows per MiB of frozen weights."""
    if system is not None:  # this is one of the measured subprocesses that are started below
        train(system, mib)
        click.echo(peak_mib())
        return
    figures = {}
    for name in ("fedbucket", "pytorch"):
        command = [sys.executable, "-m", "benchmarks.training.frozen_base", "--system", name, "--mib"]
        small = float(subprocess.check_output([*command, str(_SMALL_MIB)]))
        large = float(subprocess.check_output([*command, str(mib)]))
        figures[name] = {"peak_mib": large, "growth_per_base": round((large - small) / (mib - _SMALL_MIB), 2)}
    publish(figures | {"cpu_seconds_per_round": time_checks(mib)}, out)


if __name__ == "__main__":
    main()
