"""A site's peak memory in bytes per weight, beside plain PyTorch and Flower's client. Prints JSON. Needs Linux.

    python -m benchmarks.site_memory [--case masked --case flower] [--bert]

Each case has its own process, whose memory at rest is subtracted. In a function's cases, the client's handler gets four
events from a storage emulator: a round that pauses at a checkpoint, its resumption, the next round, and that round's
ticket again. Temporary files count as memory, as they do in a function. "script" answers two rounds by `round.train`,
with folders as buckets. The benchmark stands in for the coordinator, and publishes the same weights in every round.
"""

import gc
import json
import shutil
import subprocess
import sys
import tempfile
import threading
import tomllib
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import click
import tomlkit

import fedbucket
from benchmarks.environments import flower_python
from benchmarks.printing import publish
from benchmarks.training import memory_task
from benchmarks.training.large_models import run_command
from benchmarks.training.memory_peers import print_peak
from fedbucket.client.checkpoints import Pace
from fedbucket.deployment.runtime import client_side
from fedbucket.local.emulators.storage import in_environment
from fedbucket.local.emulators.stores import buckets, processes
from fedbucket.protocol import keys
from fedbucket.protocol.clipping import Clipping
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import TrainingPaused
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.records import Ticket
from fedbucket.protocol.stores import ANY_SIZE, exists, open_store
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.weights import layout

_STUDY = "study"
_SITE = "hospital-a"
_SITES = (_SITE, "hospital-b", "hospital-c")
_ROUNDS = 2


class Case(NamedTuple):
    """A function's study: the options of `fedbucket new`, and the URL prefix of its buckets."""

    options: tuple[str, ...]
    prefix: str = "gs://"


_FUNCTION_CASES = {
    "masked": Case(("--no-privacy",)),
    "masked-azure": Case(("--no-privacy",), "az://emulator/"),
    "unmasked": Case(("--no-privacy", "--no-secure-aggregation")),
    "private": Case(("--epsilon=4",)),
    "dp-sgd": Case(("--epsilon=4", "--mechanism=dp-sgd")),
}
_CASES = ("pytorch", "flower", *_FUNCTION_CASES, "script")


def _pin_study(folder: Path, parent: str, buckets_by_setting: dict[str, str]) -> Path:
    """Point the site's file at the started study and at its own buckets, and return that file."""
    settings = read_settings(open_store(parent), _STUDY)
    file = folder / _STUDY / "clients" / f"{_SITE}.toml"
    own_buckets = "".join(f'{setting} = "{url}"\n' for setting, url in buckets_by_setting.items())
    agreement = f'[[agreement]]\nparent = "{parent}"\nsettings_sha256 = "{settings.sha256}"'
    file.write_text("trial = true\n" + own_buckets + file.read_text().replace("[[agreement]]", agreement))
    if settings.uses_dp:
        run_command("privacy", "open", file)
    return file


def _start_task_study(folder: Path, case: Case, parent: str) -> None:
    run_command("new", folder / _STUDY, *case.options)
    task = shutil.copy(memory_task.__file__, folder / _STUDY / "task.py")
    file = folder / _STUDY / "federation.toml"
    settings = tomllib.loads(file.read_text())
    for entry in settings["client"]:
        entry["examples"] = memory_task.EXAMPLES
    if "batch_size" in settings["train"]:
        settings["train"] |= {"local_epochs": 1, "batch_size": memory_task.BATCH_SIZE}
    file.write_text(tomlkit.dumps(settings))
    run_command("start", file, "--parent", parent, "--task", task, "--yes")


def _open_round(parent: str, round_: int) -> Ticket:
    """Publish the initial weights as the round's model, and return its ticket."""
    store = open_store(parent)
    settings = read_settings(store, _STUDY)
    key = str(keys.Model(_STUDY, round_))
    model = store.read(str(keys.Model(_STUDY, 0)), limit=ANY_SIZE)
    if round_ and settings.is_self_tuning:  # its first round only measures the gradients' norms
        metadata = {**layout.layout_of(model).metadata, **Clipping(1.0, "step").to_metadata()}
        model = layout.dump(layout.load(model), metadata)
    if round_:
        store.create(key, model)
    digests = {"sha256": sha256(model), "settings_sha256": settings.sha256}
    return Ticket(federation=_STUDY, round=round_, model=key, last=None, **digests)


def _follow_site(mode: str, client: Path, parent: str, inbox: str | None = None) -> dict[str, int]:
    """Run the site in a process of its own, open each round for it, and return its memory."""
    command = [sys.executable, "-m", "benchmarks.training.site_memory", f"--as-{mode}", str(client)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as site:
        assert site.stdout is not None, "it is a pipe"
        for round_ in range(_ROUNDS):
            ticket = _open_round(parent, round_)
            if inbox:
                open_store(inbox).create(str(keys.Ticket(_STUDY, round_)), ticket.to_bytes())
            print(file=site.stdin, flush=True)
            site.stdout.readline()
            if not exists(open_store(parent), str(keys.Answer(_STUDY, _SITE, round_))):
                raise click.ClickException(f"the site has not answered round {round_ + 1}")
        memory: dict[str, int] = json.loads(site.stdout.readline())
    return memory


def _wait_for_rounds() -> Iterator[int]:
    """Yield each round once `_follow_site` has opened it, and report when it is answered."""
    for round_ in range(_ROUNDS):
        sys.stdin.readline()
        yield round_
        print(flush=True)


def _act_as_function(client: Path) -> None:
    is_time_up = threading.Event()
    side_settings = {"FEDBUCKET_CLIENT": client.read_text()}
    _, _, inbox = tomllib.loads(client.read_text())["inbox"].partition("://")

    def make_pace(clock: Callable[[], float], *_limits: object) -> Pace:
        return Pace(clock, is_shutting_down=is_time_up.is_set)

    def deliver(round_: int) -> None:
        with suppress(TrainingPaused):
            side.handle(ObjectCreated(inbox, str(keys.Ticket(_STUDY, round_)), id=uuid.uuid4().hex))

    def handle_events() -> None:
        is_time_up.set()
        for round_ in _wait_for_rounds():
            deliver(round_)  # the first one pauses after one step
            is_time_up.clear()
            deliver(round_)

    with (
        patch.object(client_side, "pace_of_function", make_pace),
        patch("fedbucket.protocol.stores.spool.TemporaryFile", lambda **_: BytesIO()),
    ):
        side = client_side.side(side_settings, client.parent, client.parent / "data")
        print_peak(handle_events)


def _act_as_script(client: Path) -> None:
    def answer_rounds() -> None:
        model = memory_task.model()
        # A `with` block would end by waiting for the request to unmask, which no coordinator will send.
        open_rounds = fedbucket.connect(client, quiet=True).rounds(timeout=60)
        for _ in _wait_for_rounds():
            next(open_rounds).train(model, memory_task.draw_examples())

    print_peak(answer_rounds)


def _measure_function(folder: Path, case: Case) -> dict[str, int]:
    emulator = processes.gcs_emulator if case.prefix == "gs://" else processes.azure_emulator
    parent, state, inbox = (case.prefix + name for name in ("parent", "state", "inbox"))
    with emulator() as server, in_environment(server.environment):
        for url in (parent, state, inbox):
            buckets.make_bucket(url)
        _start_task_study(folder, case, parent)
        client = _pin_study(folder, parent, {"state": state, "inbox": inbox})
        return _follow_site("function", client, parent, inbox)


def _measure_script(folder: Path) -> dict[str, int]:
    sizes = dict.fromkeys(_SITES, memory_task.EXAMPLES)
    options: dict[str, Any] = {"epsilon": None, "local_epochs": 1, "batch_size": memory_task.BATCH_SIZE}
    settings = fedbucket.new_from_model(folder / _STUDY, memory_task.model(), sizes, **options)
    parent = (folder / "parent").as_uri()
    run_command("start", settings, "--parent", parent, "--yes")
    client = _pin_study(folder, parent, {"state": (folder / "state").as_uri()})
    return _follow_site("script", client, parent)


def measure(case: str) -> dict[str, int]:
    """Return a case's resident bytes, "at_rest" and at their "peak"."""
    if case in ("pytorch", "flower"):
        python = flower_python(Path(".cache")) if case == "flower" else sys.executable
        command = [str(python), "-m", "benchmarks.training.memory_peers", case]
        memory: dict[str, int] = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
        return memory
    with tempfile.TemporaryDirectory() as folder:
        if case == "script":
            return _measure_script(Path(folder))
        return _measure_function(Path(folder), _FUNCTION_CASES[case])


@click.command(help=__doc__)
@click.option("--case", "cases", type=click.Choice(_CASES), multiple=True, help="Repeatable.  [default: all]")
@click.option("--bert", is_flag=True, help="Train BERT-base on 64 tokens. It needs transformers, and a download.")
@click.option("--out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
@click.option("--as-function", type=click.Path(path_type=Path), hidden=True)
@click.option("--as-script", type=click.Path(path_type=Path), hidden=True)
def main(
    cases: tuple[str, ...], bert: bool, out: Path | None, as_function: Path | None, as_script: Path | None
) -> None:
    if as_function or as_script:
        import_module("fedbucket.networks.pytorch.site")  # the libraries belong to the memory at rest
        gc.disable()  # otherwise, luck decides whether a reference cycle still holds an upload
    if as_function:
        return _act_as_function(as_function)
    if as_script:
        return _act_as_script(as_script)

    figures = {}
    with in_environment({memory_task.BERT_SWITCH: "1"} if bert else {}):
        weights = sum(weight.numel() for weight in memory_task.model().parameters())
        for case in cases or _CASES:
            memory = measure(case)
            bytes_per_weight = (memory["peak"] - memory["at_rest"]) / weights
            figures[case] = {"bytes_per_weight": round(bytes_per_weight, 1), "gib": round(memory["peak"] / 2**30, 2)}
            click.echo(f"{case}: {figures[case]}", err=True)
    return publish({"weights": weights, **figures}, out)


if __name__ == "__main__":
    main()
