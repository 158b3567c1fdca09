"""The parent's peak memory in a round with secure aggregation, by the model's size.

    python -m benchmarks.masked_memory --clients 100 --absent 2 --megabytes 100 --json OUT

Creates a parent bucket in a folder, with receipts for all clients that are not absent. A new process fixes the list of
updates to average and requests the unmasking shares, as a cloud function would. The main process answers for the
clients. A second new process checks the answers and writes the model. Both new processes report their peak resident
memory, including Python and NumPy. The updates are sparse files: their masked values are zero, but their secret shares
are real.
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
from fedbucket.client.masking.upload import deal_shares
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
_FLOATS_PER_MB = 250_000
# A placeholder for an update's digest. `Bucket` claims that its objects cannot change unnoticed, so the parent does not
# hash the updates again while aggregating.
_BODY_DIGEST = "0" * 64


def settings_of(clients: int, absent: int) -> FederationSettings:
    """Return a federation whose quorum allows for the absent clients."""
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
    """Write the settings, model 0, and the updates and receipts of round 0. Return each client's masking state.

    The first `absent` clients of the roster upload nothing.
    """
    header = layout.encode_header(
        {"layer": ("F32", (megabytes * _FLOATS_PER_MB,))}, {"federation": _NAME, "round": "0"}
    )
    bucket.create(str(keys.Settings(_NAME)), settings.to_bytes())
    _write_sparse(bucket, str(keys.Model(_NAME, 0)), header, {})
    model = open_model(bucket, _NAME, 0)
    binding = Binding(settings.sha256, round=0, model_sha256=digest(model))
    parties = {client: Party(settings, client, _key(client), binding) for client in settings.roster}
    shapes = {name: (tensor.dtype, tensor.shape) for name, tensor in masked_tensors(settings, model).items()}
    header = layout.encode_header(shapes, {BODY: _BODY_DIGEST})
    for client in settings.roster[absent:]:
        party = parties[client]
        # `deal_shares` takes the secret of the client's own mask, and then one pair secret per client on the roster.
        # A client has no pair secret with itself, so that position holds 0.
        pair_secrets = [0 if other == client else party.pair_secret(other) for other in settings.roster]
        own_secret = int.from_bytes(system_bytes(31))  # 31 bytes are always below Shamir's prime, 2²⁵⁵ − 19
        shares_by_client, commitments = deal_shares(party, [own_secret, *pair_secrets], system_bytes)
        sealed = [
            party.seal(other, shares, _BODY_DIGEST)
            for other, shares in zip(settings.roster, shares_by_client, strict=True)
        ]
        update = str(keys.Answer(_NAME, client, 0))
        _write_sparse(bucket, update, header, {"commit": commitments.tobytes(), "sealed": b"".join(sealed)})
        info = bucket.stat(update)
        stored = StoredUpdate(
            client=client,
            key=update,
            version=info.version,
            size=info.size,
            sha256=_BODY_DIGEST,
            num_examples=100,
            norm=None,
        )
        receipt = Receipt(federation=_NAME, round=0, client=client, outcome="accepted", update=stored)
        bucket.create(str(keys.Receipt(_NAME, 0, client)), receipt.to_bytes())
    return parties


def upload_shares(bucket: FileStore, parties: dict[str, Party], absent: int) -> None:
    """Upload the unmasking shares of all clients that are not absent."""
    for client, party in list(parties.items())[absent:]:
        key = str(keys.UnmaskRequest(_NAME, client, 0))
        shares = answer_for(party, UnmaskRequest.from_bytes(bucket.read(key), key))
        bucket.create(str(keys.UnmaskAnswer(_NAME, client, 0)), shares.to_bytes())


def measure_aggregate(root: Path) -> dict[str, float]:
    """Run the parent's `aggregate`, and return its seconds and this process's peak memory."""
    bucket = Bucket(root)
    start = time.perf_counter()
    rounds.aggregate(Parent(bucket, lambda _: bucket, time_limit=0), _NAME, 0, "a benchmark")
    return {"seconds": round(time.perf_counter() - start, 2), "peak_mib": peak_mib()}


def measure(clients: int, absent: int, megabytes: int, folder: Path | None = None) -> dict[str, dict[str, float]]:
    """Return the time and memory of both steps: requesting the shares, and unmasking."""
    with TemporaryDirectory(dir=folder) as scratch:
        bucket = Bucket(Path(scratch) / "bucket")
        parties = prepare(bucket, settings_of(clients, absent), megabytes, absent)
        time.sleep(1)  # until the round's deadline
        request_usage = _aggregate_in_subprocess(bucket.root)
        upload_shares(bucket, parties, absent)
        return {"ask": request_usage, "unmask": _aggregate_in_subprocess(bucket.root)}


def _aggregate_in_subprocess(root: Path) -> dict[str, float]:
    command = [sys.executable, "-m", "benchmarks.secure.masked_memory", "--worker", str(root)]
    process = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
    usage: dict[str, float] = json.loads(process.stdout)
    return usage


def _write_sparse(bucket: FileStore, key: str, header: bytes, tensors: dict[str, bytes]) -> None:
    """Write a sparse weight file, in which all tensors except `tensors` are zero."""
    path = bucket.root / key
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(header)
    os.truncate(path, layout.size_of(header))
    file_layout = open_weights(bucket, key).layout
    with path.open("r+b") as file:
        for name, data in tensors.items():
            file.seek(file_layout.data_begin + file_layout.tensors[name].begin)
            file.write(data)


def _key(client: str) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(sha256(client.encode()).digest())


@click.command()
@click.option("--clients", default=100, show_default=True)
@click.option("--absent", default=0, show_default=True, help="Clients that neither upload nor answer.")
@click.option("--megabytes", default=100, show_default=True, help="The size of the float32 model.")
@click.option("--folder", type=click.Path(path_type=Path), help="Where the bucket is made; by default a temporary one.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
@click.option("--worker", "root", type=click.Path(path_type=Path), hidden=True)
def main(clients: int, absent: int, megabytes: int, folder: Path | None, out: Path | None, root: Path | None) -> None:
    """Print the coordinator's time and peak memory in both steps of unmasking, as JSON."""
    if root is not None:
        print(json.dumps(measure_aggregate(root)))
        return
    options = {"clients": clients, "absent": absent, "megabytes": megabytes}
    publish(options | measure(clients, absent, megabytes, folder), out)


if __name__ == "__main__":
    main()
