"""Memory and CPU time for a large model: six linear layers, three sites of 64 examples, and secure aggregation.

    python -m benchmarks.large_models site [--millions 250] [--against CHECKOUT] [--finished-weights]
    python -m benchmarks.large_models emulator [--rounds 30]

`site` runs one site's script against the Google storage emulator, beside a plain PyTorch gradient. Each has its own
process. The benchmark stands in for the coordinator, and publishes the same weights in every round. `emulator` replays
the study's large uploads, without training or pruning, which takes 21 GB of disk.
Peak memory is read from /proc, so both need Linux.
"""

import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import click
import torch

CHECKOUT = Path(__file__).resolve().parents[2]
SITES = {"north": 64, "south": 64, "west": 64}
STUDY = "large"
_LAYERS = 6
_PROBED_ROUNDS = 3  # a model of library code is probed for hidden state in these first rounds
_STATE_MODELS = 3  # the size of a self-tuning optimizer's state, in models
_MILLIONS = click.option("--millions", default=25.17, show_default=True, help="The number of weights, in millions.")


def build_model(millions: float) -> torch.nn.Sequential:
    width = round((millions * 1e6 / _LAYERS) ** 0.5)
    layers: list[torch.nn.Module] = []
    for _ in range(_LAYERS):
        layers += [torch.nn.Linear(width, width), torch.nn.ReLU()]
    return torch.nn.Sequential(*layers[:-1])


def read_peak_mb(pid: int) -> int:
    (kibibytes,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return round(int(kibibytes) * 1024 / 1e6)


def run_command(*arguments: object) -> None:
    subprocess.run([sys.executable, "-m", "fedbucket", *map(str, arguments)], check=True, stdout=subprocess.DEVNULL)


def create_study(folder: Path, millions: float, finished_weights: bool) -> Path:
    """Create a study with the default settings, and return its folder."""
    from fedbucket.protocol.weights import layout  # not at the top: plain PyTorch must not pay for fedbucket's imports

    weights = {name: tensor.numpy() for name, tensor in build_model(millions).state_dict().items()}
    file = folder / "weights.safetensors"
    file.write_bytes(layout.dump(weights, {}))
    options = [f"--client={site}={examples}" for site, examples in SITES.items()]
    if not finished_weights:
        options.append("--protect=example")
    run_command("new", folder / STUDY, "--weights", file, "--epsilon=4", "--rounds=100", *options)
    return folder / STUDY


def start_script(millions: float, rounds: int, *options: object, checkout: Path = CHECKOUT) -> "subprocess.Popen[str]":
    """Start `script` in a new process, which imports fedbucket from `checkout`."""
    command = [sys.executable, "-P", __file__, "script", f"--millions={millions}", str(rounds), *map(str, options)]
    return subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(checkout)}, stdout=subprocess.PIPE, text=True)


def follow_script(process: "subprocess.Popen[str]", open_round: Callable[[int], None] | None = None) -> dict[str, Any]:
    """Return a script's peak memory, and the median times of its rounds after the probed ones."""
    rounds = []
    with process:
        for line in process.stdout or ():
            rounds.append(json.loads(line))
            if open_round:
                open_round(len(rounds))
    if process.returncode:
        raise click.ClickException("the site's script failed")
    figures = {"peak_mb": rounds[-1]["peak_mb"]}
    for name in ("cpu_seconds", "seconds"):
        figures[name] = round(statistics.median(round_[name] for round_ in rounds[_PROBED_ROUNDS:] or rounds[1:]), 2)
    return figures


def measure_site(folder: Path, millions: float, rounds: int, finished_weights: bool, checkout: Path) -> dict[str, Any]:
    """Start a study in the running emulator, and measure the first `rounds` rounds of one site."""
    from fedbucket.local.emulators.stores.buckets import make_bucket
    from fedbucket.protocol import keys
    from fedbucket.protocol.clipping import Clipping
    from fedbucket.protocol.settings import read_federation
    from fedbucket.protocol.stores import open_store
    from fedbucket.protocol.weights import layout

    study = create_study(folder, millions, finished_weights)
    bucket = f"gs://{uuid.uuid4().hex}"
    make_bucket(bucket)
    client = study / "clients" / "north.toml"
    agreement = f'parent = "{bucket}"\nsettings_sha256 = "{read_federation(study / "federation.toml").sha256}"\n'
    client.write_text(f'trial = true\nstate = "{(folder / "state").as_uri()}"\n{client.read_text()}{agreement}')
    run_command("privacy", "open", client)
    run_command("start", study / "federation.toml", "--parent", bucket, "--yes")

    def open_round(number: int) -> None:
        if number < rounds:
            weights = layout.load((study / "initial.safetensors").read_bytes())
            model = layout.dump(weights, Clipping(1.0, "step").to_metadata())
            open_store(bucket).create(str(keys.Model(STUDY, number)), model)

    options = [f"--client={client}", f"--finished-weights={finished_weights}"]
    return follow_script(start_script(millions, rounds, *options, checkout=checkout), open_round)


@click.group(help=__doc__)
def main() -> None:
    pass


@main.command(hidden=True)
@_MILLIONS
@click.argument("rounds", type=int)
@click.option("--client")
@click.option("--finished-weights", type=bool, default=False)
def script(millions: float, rounds: int, client: str | None, finished_weights: bool) -> None:
    """Print the cost of each round, with its download. Without a client, a round is one plain gradient."""
    model = build_model(millions)
    inputs = torch.randn(SITES["north"], len(next(model.parameters())))
    targets = torch.arange(len(inputs))
    with ExitStack() as stack:
        open_rounds: Iterable[Any] = range(rounds)
        if client:
            import fedbucket

            open_rounds = stack.enter_context(fedbucket.connect(client, quiet=True)).rounds(timeout=600)
        cpu_before = time.process_time()
        for number, round_ in enumerate(open_rounds, start=1):
            started = time.perf_counter()
            if client and not finished_weights:
                round_.train(model, (inputs, targets))
            else:
                model.zero_grad()
                torch.autograd.backward(torch.nn.functional.cross_entropy(model(inputs), targets))
            if finished_weights:
                round_.submit(model.state_dict())
            times = {"cpu_seconds": time.process_time() - cpu_before, "seconds": time.perf_counter() - started}
            click.echo(json.dumps(times | {"peak_mb": read_peak_mb(os.getpid())}))
            cpu_before = time.process_time()
            if client and number == rounds:
                sys.exit()  # without waiting for the request to unmask, which no coordinator will send


@main.command()
@_MILLIONS
@click.option("--rounds", type=click.IntRange(2, 99), default=6, show_default=True)
@click.option("--against", type=click.Path(exists=True, path_type=Path), help="Also measure this other checkout.")
@click.option("--finished-weights", is_flag=True, help="Measure round.submit instead of round.train.")
def site(millions: float, rounds: int, against: Path | None, finished_weights: bool) -> None:
    """Measure one site's peak memory and its time per warm round."""
    from fedbucket.local.emulators.storage import in_environment
    from fedbucket.local.emulators.stores.processes import gcs

    plain = follow_script(start_script(millions, rounds))
    click.echo(f"plain PyTorch: {json.dumps(plain)}")
    for checkout in filter(None, [CHECKOUT, against]):
        with tempfile.TemporaryDirectory() as folder, gcs() as variables, in_environment(variables):
            figures = measure_site(Path(folder), millions, rounds, finished_weights, checkout)
        model_mb = millions * torch.float32.itemsize
        figures["models_above_plain"] = round((figures["peak_mb"] - plain["peak_mb"]) / model_mb, 1)
        click.echo(f"{checkout}: {json.dumps(figures)}")


@main.command()
@_MILLIONS
@click.option("--rounds", type=click.IntRange(2), default=30, show_default=True)
def emulator(millions: float, rounds: int) -> None:
    """Measure the storage emulator's peak memory. In each round, all sites download and upload at once."""
    from fedbucket.local.emulators.storage import in_environment
    from fedbucket.local.emulators.stores.buckets import make_bucket
    from fedbucket.local.emulators.stores.processes import gcs_emulator
    from fedbucket.protocol.stores import ANY_SIZE, open_store

    model = os.urandom(round(millions * 1e6) * torch.float32.itemsize)
    with gcs_emulator() as server, in_environment(server.environment), ThreadPoolExecutor(len(SITES)) as pool:
        make_bucket(f"gs://{STUDY}")
        store = open_store(f"gs://{STUDY}")

        def answer(number: int, name: str) -> None:
            store.create(f"updates/{name}/{number}", store.read(f"models/{number}", limit=ANY_SIZE))

        for number in range(rounds):
            store.create(f"models/{number}", model)
            list(pool.map(partial(answer, number), SITES))
            with store.writer(f"states/{number}", _STATE_MODELS * len(model)) as out:
                for _ in range(_STATE_MODELS):
                    out.write(model)
            assert server.pid is not None, "the emulator runs"
            click.echo(json.dumps({"rounds": number + 1, "emulator_peak_mb": read_peak_mb(server.pid)}))


if __name__ == "__main__":
    main()
