"""DP-SGD here and in Opacus, its usual way and ghost clipping: examples a CPU second and memory. Prints JSON.

    python -m benchmarks.dp_sgd --json OUT

Each takes whole steps: a Poisson sample of 256 examples on average out of 2,560, their gradients clipped and summed,
noise, and the optimizer's step. Only real examples count. Ours sit in secret slots, of which there are more than
examples (`slot_overhead`), and the noise comes from the operating system (`noise_share` of the time). Opacus takes
torch's generator, its default, and its own forms of attention and LSTM. It lives in an environment of its own under
--cache, which borrows this one's torch, so that both run the very same build. Every run is a process of its own, in
turn; medians are reported.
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
    """Reads 64 words, of 2,000, by an LSTM: 570 thousand weights."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(2000, 100)
        self.layer = nn.LSTM(100, 256, batch_first=True)
        self.head = nn.Linear(256, 4)

    def forward(self, words: Tensor) -> Tensor:
        """Return the classes' scores."""
        found: Tensor = self.head(self.layer(self.words(words))[0][:, -1])
        return found


def small() -> nn.Module:
    """Return the network of Opacus's own MNIST example: 26 thousand weights."""
    first = [nn.Conv2d(1, 16, 8, 2, padding=3), nn.ReLU(), nn.MaxPool2d(2, 1)]
    second = [nn.Conv2d(16, 32, 4, 2), nn.ReLU(), nn.MaxPool2d(2, 1)]
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(512, 32), nn.ReLU(), nn.Linear(32, 10))


def large() -> nn.Module:
    """Return ResNet-18 with group norm, as it is for large images."""
    return resnet(nn.Conv2d(3, 64, 7, 2, padding=3, bias=False), nn.MaxPool2d(3, 2, 1))


NETWORKS: dict[str, tuple[Callable[[], nn.Module], Callable[[], Tensor], int]] = {
    "mnist-26k": (small, lambda: torch.randn(EXAMPLES, 1, 28, 28), 10),
    "lstm-570k": (Recurrent, lambda: torch.randint(2000, (EXAMPLES, 64)), 4),
    "transformer-1m": (Transformer, lambda: torch.randint(4096, (EXAMPLES, 64)), 4),
    "resnet-11m": (large, lambda: torch.randn(EXAMPLES, 3, 32, 32), 10),
}
"""By name: the model, its inputs, and how many classes there are."""


def ours(model: nn.Module, x: Tensor, y: Tensor) -> Callable[[int], float]:
    """Return a function that takes so many steps of `learners.neural.private_steps`, and returns how many examples."""
    from fedbucket.client.privacy.noise import system_normals, system_uniforms
    from fedbucket.learners.neural.privacy.private_steps import DpSgd, dp_sgd

    def take(steps: int) -> float:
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

    return take


def opacus(model: nn.Module, x: Tensor, y: Tensor, ghost: bool) -> Callable[[int], float]:
    """Return a function that takes so many steps of Opacus, and returns how many examples."""
    from opacus import PrivacyEngine
    from opacus.validators import ModuleValidator
    from torch.utils.data import DataLoader, TensorDataset

    model = ModuleValidator.fix(model).train()
    if ghost:
        options = {"grad_sample_mode": "ghost", "criterion": nn.CrossEntropyLoss()}
    else:
        options = {}
    private, optimizer, *loss, loader = PrivacyEngine().make_private(
        module=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
        data_loader=DataLoader(TensorDataset(x, y), batch_size=BATCH),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        **options,
    )
    criterion = loss[0] if ghost else cross_entropy

    def take(steps: int) -> float:
        found = 0
        for _, (inputs, targets) in zip(range(steps), loader, strict=False):
            optimizer.zero_grad()
            criterion(private(inputs), targets).backward()
            optimizer.step()
            found += len(inputs)
        return found

    return take


def work(system: str, network: str, seconds: float) -> dict[str, float]:
    """Return what one process measures: steps for about `seconds`, after one that is not counted."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    build, inputs, classes = NETWORKS[network]
    model = build()
    x = inputs()
    y = torch.randint(classes, (EXAMPLES,))
    if system == "fedbucket":
        take = ours(model, x, y)
    else:
        take = opacus(model, x, y, ghost=system.endswith("ghost"))
    began = time.process_time()
    take(1)
    steps = max(2, min(EXAMPLES // BATCH, round(seconds / (time.process_time() - began))))
    began = time.process_time()
    examples = take(steps)
    taken = time.process_time() - began
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    found = {"examples_cpu_s": examples / taken, "memory_mib": memory}
    return found | (_shares(model, taken / steps) if system == "fedbucket" else {})


def _shares(model: nn.Module, step: float) -> dict[str, float]:
    from fedbucket.client.privacy.lattice import release_tensors
    from fedbucket.client.privacy.noise import system_normals
    from fedbucket.learners.neural.per_example.slots import enough_slots

    sums = {name: parameter.detach().double().numpy() for name, parameter in model.named_parameters()}
    began = time.process_time()
    release_tensors(sums, 1.0, system_normals)
    noise = time.process_time() - began
    return {"slot_overhead": enough_slots(EXAMPLES, BATCH / EXAMPLES) / BATCH - 1, "noise_share": noise / step}


def measure(python: Path | str, system: str, network: str, seconds: float) -> dict[str, float]:
    """Return `work` of a fresh process."""
    command = [str(python), "-W", "ignore", "-m", "benchmarks.dp_sgd", "--worker", system, "--network", network]
    root = Path(__file__).parents[2]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    finished = subprocess.run(
        [*command, "--seconds", str(seconds)], cwd=root, env=environment, check=True, stdout=subprocess.PIPE, text=True
    )
    found: dict[str, float] = json.loads(finished.stdout.splitlines()[-1])
    return found


@click.command()
@click.option("--cache", type=click.Path(path_type=Path), default=Path(".cache/benchmarks"), show_default=True)
@click.option("--repeats", default=3, show_default=True)
@click.option("--seconds", default=5.0, show_default=True, help="For one run.")
@click.option("--network", "networks", multiple=True, type=click.Choice(list(NETWORKS)), default=list(NETWORKS))
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
@click.option("--worker", type=click.Choice(SYSTEMS), hidden=True)
def main(
    cache: Path, repeats: int, seconds: float, networks: tuple[str, ...], out: Path | None, worker: str | None
) -> None:
    """Compare the three."""
    if worker:
        print(json.dumps(work(worker, networks[0], seconds)))
        return
    pythons = {"fedbucket": Path(sys.executable)}
    rows = []
    for network in networks:
        runs: dict[str, list[dict[str, float]]] = {system: [] for system in SYSTEMS}
        for _ in range(repeats):
            for system in SYSTEMS:
                runs[system].append(measure(pythons.get(system) or opacus_python(cache), system, network, seconds))
        for system, found in runs.items():
            medians = {name: round(statistics.median(run[name] for run in found), 3) for name in found[0]}
            rows.append({"network": network, "system": system, **medians})
    conditions = {
        "machine": platform.processor() or platform.machine(),
        "cores": os.cpu_count(),
        "threads": 1,
        "repeats": repeats,
        "expected_batch": BATCH,
        "torch": torch.__version__,
        "opacus": OPACUS[0],
    }
    publish({"rows": rows, "conditions": conditions}, out)


if __name__ == "__main__":
    main()
