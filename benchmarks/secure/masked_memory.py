"""What a round with secure aggregation takes of the parent's memory, whatever the model's size.

    python -m benchmarks.masked_memory --clients 100 --absent 2 --megabytes 100 --json OUT

Makes a parent bucket in a folder, with receipts for all updates but those of absent clients. A process of its own
freezes the cohort and asks the clients, as a cloud function would. Their answers are computed here. Another process
decides on them and makes the model. Each prints its greatest resident memory, all of Python and NumPy included. Updates
are holes where masked words would be, with true shares beside them.
"""

import json
import os
import subprocess
import sys
import time
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

import click
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from benchmarks.aggregation.memory import Bucket, peak_mib
from benchmarks.printing import publish
from fedbucket.aggregator import rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.client.masking.answer import answer_for
from fedbucket.client.masking.party import Party
from fedbucket.client.masking.private_key import public_line
from fedbucket.client.masking.upload import deal
from fedbucket.client.privacy.noise import system_bytes
from fedbucket.protocol import keys
from fedbucket.protocol.masking.binding import Binding
from fedbucket.protocol.masking.numbers import BODY, masked_tensors
from fedbucket.protocol.public import open_model
from fedbucket.protocol.records import Receipt, StoredUpdate, UnmaskRequest
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import digest, open_weights

_NAME = "memory"
_BODY = "0" * 64  # what shares are sealed for; the parent takes the client's word for it


def settings_of(clients: int, absent: int) -> FederationSettings:
    """Return a federation of so many clients, whose quorum allows for the absent ones."""
    roster = [f"client-{number:04d}" for number in range(clients)]
    content = {
        "name": _NAME,
        "rounds": 1,
        "round": {"quorum": clients - max(absent, 1), "deadline": "1s"},
        "train": {"learning_rate": 1.0},
        "privacy": {"mechanism": "none"},
        "secure_aggregation": {},
        "client": [{"id": client, "examples": 100, "key": public_line(_key(client))} for client in roster],
    }
    return validate(FederationSettings, content, "benchmark")


def prepare(bucket: FileStore, settings: FederationSettings, megabytes: int, absent: int) -> dict[str, Party]:
    """Fill the bucket up to the receipts of round 0; return all clients as parties of it."""
    header = layout.encode_header({"layer": ("F32", (megabytes * 250_000,))}, {"federation": _NAME, "round": "0"})
    bucket.create(str(keys.Settings(_NAME)), settings.to_bytes())
    _write(bucket, str(keys.Model(_NAME, 0)), header, {})
    model = open_model(bucket, _NAME, 0)
    binding = Binding(settings.sha256, 0, digest(model))
    parties = {client: Party(settings, client, _key(client), binding) for client in settings.roster}
    shapes = {name: (tensor.dtype, tensor.shape) for name, tensor in masked_tensors(settings, model).items()}
    header = layout.encode_header(shapes, {BODY: _BODY})
    for client in settings.roster[absent:]:
        party = parties[client]
        pairs = [0 if other == client else party.pair_secret(other) for other in settings.roster]
        rows, commitments = deal(party, [int.from_bytes(system_bytes(31)), *pairs], system_bytes)
        sealed = [party.seal(other, row, _BODY) for other, row in zip(settings.roster, rows, strict=True)]
        update = str(keys.Answer(_NAME, client, 0))
        _write(bucket, update, header, {"commit": commitments.tobytes(), "sealed": b"".join(sealed)})
        info = bucket.stat(update)
        stored = StoredUpdate(
            client=client, key=update, version=info.version, size=info.size, sha256=_BODY, num_examples=100, norm=None
        )
        receipt = Receipt(federation=_NAME, round=0, client=client, outcome="accepted", update=stored)
        bucket.create(str(keys.Receipt(_NAME, 0, client)), receipt.to_bytes())
    return parties


def answer(bucket: FileStore, parties: dict[str, Party], absent: int) -> None:
    """Answer for the cohort, but for the absent clients."""
    for client, party in list(parties.items())[absent:]:
        key = str(keys.UnmaskRequest(_NAME, client, 0))
        given = answer_for(party, UnmaskRequest.from_bytes(bucket.read(key), key))
        bucket.create(str(keys.UnmaskAnswer(_NAME, client, 0)), given.to_bytes())


def work(root: Path) -> dict[str, float]:
    """Wake the parent's `aggregate`; return the seconds that it took and this process's peak."""
    bucket = Bucket(root)
    begun = time.perf_counter()
    rounds.aggregate(Parent(bucket, lambda _: bucket, time_limit=0), _NAME, 0, "a benchmark")
    return {"seconds": round(time.perf_counter() - begun, 2), "peak_mib": peak_mib()}


def measure(clients: int, absent: int, megabytes: int, folder: Path | None = None) -> dict[str, dict[str, float]]:
    """Return `work` of asking the clients, and of making the model."""
    with TemporaryDirectory(dir=folder) as made:
        bucket = Bucket(Path(made) / "bucket")
        parties = prepare(bucket, settings_of(clients, absent), megabytes, absent)
        time.sleep(1)  # the deadline: absent clients are waited for no longer
        asked = _apart(bucket.root)
        answer(bucket, parties, absent)
        return {"ask": asked, "unmask": _apart(bucket.root)}


def _apart(root: Path) -> dict[str, float]:
    command = [sys.executable, "-m", "benchmarks.secure.masked_memory", "--worker", str(root)]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
    found: dict[str, float] = json.loads(done.stdout)
    return found


def _write(bucket: FileStore, key: str, header: bytes, tensors: dict[str, bytes]) -> None:
    """Write a weight file with holes for whatever is not in `tensors`."""
    path = bucket.root / key
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(header)
    os.truncate(path, layout.size_of(header))
    places = open_weights(bucket, key).layout
    with path.open("r+b") as file:
        for name, data in tensors.items():
            file.seek(places.data_begin + places.tensors[name].begin)
            file.write(data)


def _key(client: str) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(sha256(client.encode()).digest())


@click.command()
@click.option("--clients", default=100, show_default=True)
@click.option("--absent", default=0, show_default=True, help="Clients that neither upload nor answer.")
@click.option("--megabytes", default=100, show_default=True, help="Of the model, float32.")
@click.option("--folder", type=click.Path(path_type=Path), help="Where the bucket is made; by default a temporary one.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
@click.option("--worker", "root", type=click.Path(path_type=Path), hidden=True)
def main(clients: int, absent: int, megabytes: int, folder: Path | None, out: Path | None, root: Path | None) -> None:
    """Measure, and print."""
    if root is not None:
        print(json.dumps(work(root)))
        return
    asked = {"clients": clients, "absent": absent, "megabytes": megabytes}
    publish(asked | measure(clients, absent, megabytes, folder), out)


if __name__ == "__main__":
    main()
