"""The speed and memory of DP-SGD in fedbucket, and in Opacus with and without ghost clipping.

    python -m benchmarks.dp_sgd --json OUT

Each system takes whole steps: it draws a Poisson sample of about 256 out of 2,560 examples, clips and sums their
gradients, adds noise, and updates the weights. The speed is in examples per CPU second.

fedbucket pads each sample to a fixed size, and only real examples count towards its speed. `slot_overhead` is the
padding as a fraction of the expected sample size. `noise_share` is the fraction of a step's time that fedbucket spends
on adding noise, which it draws from the operating system's generator.

Opacus draws noise from torch's generator, as it does by default, and uses its own attention and LSTM layers. It is
installed under --cache, with the same build of torch.

Every run is a new process, the systems take turns, and the medians are printed as JSON.
"""

import json
import os
import platform
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import islice
from pathlib import Path

import click
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.environments import OPACUS, opacus_python
from benchmarks.printing import publish
from benchmarks.real_tasks import Transformer, resnet

EXAMPLES = 2560
BATCH = 256
SYSTEMS = ("fedbucket", "opacus", "opacus-ghost")


class Recurrent(nn.Module):
    """An LSTM on 64 words from a vocabulary of 2,000, with 570,000 weights."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(2000, 100)
        self.layer = nn.LSTM(100, 256, batch_first=True)
        self.head = nn.Linear(256, 4)

    def forward(self, words: Tensor) -> Tensor:
        """Return the classes' scores."""
        outputs, _ = self.layer(self.words(words))
        logits: Tensor = self.head(outputs[:, -1])
        return logits


def mnist_network() -> nn.Module:
    """Return the network of Opacus's own MNIST example: 26 thousand weights."""
    first = [nn.Conv2d(1, 16, 8, 2, padding=3), nn.ReLU(), nn.MaxPool2d(2, 1)]
    second = [nn.Conv2d(16, 32, 4, 2), nn.ReLU(), nn.MaxPool2d(2, 1)]
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(512, 32), nn.ReLU(), nn.Linear(32, 10))


def resnet_18() -> nn.Module:
    """Return ResNet-18 with group norm, and with the downsampling first layers that are usual for large images."""
    return resnet(nn.Conv2d(3, 64, 7, 2, padding=3, bias=False), nn.MaxPool2d(3, 2, 1))


NETWORKS: dict[str, tuple[Callable[[], nn.Module], Callable[[], Tensor], int]] = {
    "mnist-26k": (mnist_network, lambda: torch.randn(EXAMPLES, 1, 28, 28), 10),
    "lstm-570k": (Recurrent, lambda: torch.randint(2000, (EXAMPLES, 64)), 4),
    "transformer-1m": (Transformer, lambda: torch.randint(4096, (EXAMPLES, 64)), 4),
    "resnet-11m": (resnet_18, lambda: torch.randn(EXAMPLES, 3, 32, 32), 10),
}
"""For each network: a function that builds it, a function that draws its inputs, and its number of classes."""


def prepare_fedbucket(model: nn.Module, x: Tensor, y: Tensor) -> Callable[[int], float]:
    """Return a function that runs a number of fedbucket's steps, and returns the expected number of examples."""
    from fedbucket.client.privacy.noise import system_normals, system_uniforms
    from fedbucket.networks.pytorch.privacy.dp_sgd import DpSgd, dp_sgd

    def run_steps(steps: int) -> float:
        settings = DpSgd(
            clip_norm=1.0,
            noise_multiplier=1.0,
            sampling_probability=BATCH / EXAMPLES,
            steps=steps,
            learning_rate=0.1,
            declared_examples=EXAMPLES,
        )
        dp_sgd(model, cross_entropy, x, y, settings, normals=system_normals, uniforms=system_uniforms)
        return BATCH * steps

    return run_steps


def prepare_opacus(model: nn.Module, x: Tensor, y: Tensor, ghost: bool) -> Callable[[int], float]:
    """Return a function that runs a number of Opacus's steps, and returns the number of examples."""
    from opacus import PrivacyEngine
    from opacus.validators import ModuleValidator
    from torch.utils.data import DataLoader, TensorDataset

    model = ModuleValidator.fix(model).train()
    if ghost:
        options = {"grad_sample_mode": "ghost", "criterion": nn.CrossEntropyLoss()}
    else:
        options = {}
    # Only ghost clipping returns a loss function, so `loss` has one element or none.
    private_model, optimizer, *loss, loader = PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
        data_loader=DataLoader(TensorDataset(x, y), batch_size=BATCH),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        **options,
    )
    criterion = loss[0] if ghost else cross_entropy

    def run_steps(steps: int) -> float:
        examples = 0
        for inputs, targets in islice(loader, steps):
            optimizer.zero_grad()
            criterion(private_model(inputs), targets).backward()
            optimizer.step()
            examples += len(inputs)
        return examples

    return run_steps


def work(system: str, network: str, seconds: float) -> dict[str, float]:
    """Run one warm-up step and then steps for about `seconds`, and return their speed and the peak memory."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    build_model, draw_inputs, classes = NETWORKS[network]
    model = build_model()
    x = draw_inputs()
    y = torch.randint(classes, (EXAMPLES,))
    if system == "fedbucket":
        run_steps = prepare_fedbucket(model, x, y)
    else:
        run_steps = prepare_opacus(model, x, y, ghost=system.endswith("ghost"))
    start = time.process_time()
    run_steps(1)
    seconds_per_step = time.process_time() - start
    steps_per_epoch = EXAMPLES // BATCH  # Opacus's loader ends after one epoch
    steps = max(2, min(steps_per_epoch, round(seconds / seconds_per_step)))
    start = time.process_time()
    examples = run_steps(steps)
    elapsed = time.process_time() - start
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    figures = {"examples_cpu_s": examples / elapsed, "memory_mib": memory}
    if system == "fedbucket":
        figures |= _measure_overheads(model, elapsed / steps)
    return figures


def _measure_overheads(model: nn.Module, step_seconds: float) -> dict[str, float]:
    """Return `slot_overhead` and `noise_share`, which the module's docstring defines."""
    from fedbucket.client.privacy.lattice import release_tensors
    from fedbucket.client.privacy.noise import system_normals
    from fedbucket.client.privacy.secret_slots import count_slots

    # The weights stand in for a step's sums of gradients, which have the same shapes.
    sums = {name: parameter.detach().double().numpy() for name, parameter in model.named_parameters()}
    start = time.process_time()
    release_tensors(sums, noise_sd=1.0, normals=system_normals)
    noise_seconds = time.process_time() - start
    return {
        "slot_overhead": count_slots(EXAMPLES, BATCH / EXAMPLES) / BATCH - 1,
        "noise_share": noise_seconds / step_seconds,
    }


def measure(python: Path | str, system: str, network: str, seconds: float) -> dict[str, float]:
    """Run `work` in a new process, and return its figures."""
    command = [str(python), "-W", "ignore", "-m", "benchmarks.dp_sgd", "--worker", system, "--network", network]
    root = Path(__file__).parents[2]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    process = subprocess.run(
        [*command, "--seconds", str(seconds)], cwd=root, env=environment, check=True, stdout=subprocess.PIPE, text=True
    )
    figures: dict[str, float] = json.loads(process.stdout.splitlines()[-1])
    return figures


@click.command()
@click.option("--cache", type=click.Path(path_type=Path), default=Path(".cache/benchmarks"), show_default=True)
@click.option("--repeats", default=3, show_default=True)
@click.option("--seconds", default=5.0, show_default=True, help="The approximate duration of one run.")
@click.option("--network", "networks", multiple=True, type=click.Choice(list(NETWORKS)), default=list(NETWORKS))
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
@click.option("--worker", type=click.Choice(SYSTEMS), hidden=True)
def main(
    cache: Path, repeats: int, seconds: float, networks: tuple[str, ...], out: Path | None, worker: str | None
) -> None:
    """Compare fedbucket with both modes of Opacus."""
    if worker:
        print(json.dumps(work(worker, networks[0], seconds)))
        return
    rows = []
    for network in networks:
        runs: dict[str, list[dict[str, float]]] = {system: [] for system in SYSTEMS}
        for _ in range(repeats):
            for system in SYSTEMS:
                python = sys.executable if system == "fedbucket" else opacus_python(cache)
                runs[system].append(measure(python, system, network, seconds))
        for system, samples in runs.items():
            medians = {}
            for name in samples[0]:
                median = statistics.median(run[name] for run in samples)
                medians[name] = round(median, 3)
            rows.append({"network": network, "system": system, **medians})
    conditions = {
        "machine": platform.processor() or platform.machine(),
        "cores": os.cpu_count(),
        "threads": 1,
        "repeats": repeats,
        "expected_batch": BATCH,
        "torch": torch.__version__,
        "opacus": OPACUS[0],  # the pinned requirement, "opacus==VERSION"
    }
    publish({"rows": rows, "conditions": conditions}, out)


if __name__ == "__main__":
    main()
