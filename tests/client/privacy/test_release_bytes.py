"""With repeatable noise, every way of answering a round stores and uploads the bytes in release_digests.json.

The model has a tied weight that is longer than any block of noise or masks. Its weights and inputs are small multiples
of powers of two, so that its gradients are exact on any processor.
"""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from fedbucket.client import threads
from fedbucket.client.ledger.ledger import ENTRY
from fedbucket.client.masking.private_key import format_key_pair
from fedbucket.protocol import keys
from fedbucket.protocol.clipping import Clipping
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.stores import ANY_SIZE
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import Federation, poll
from tests.support.seeded import sitecustomize

DIGESTS = Path(__file__).with_name("release_digests.json")
WIDTH = 270
EXAMPLES = {"north": 7, "south": 6, "west": 5}
GUARANTEE = "[privacy]\nepsilon = 4.0\ndelta = 1e-5\nclip_norm = 1.0\n"
PER_EXAMPLE = GUARANTEE + 'mechanism = "ornstein-uhlenbeck"\nunit = "example"\n'
PER_SITE = GUARANTEE + 'mechanism = "ornstein-uhlenbeck"\nunit = "client"\n'
METHODS = {
    "fixed": PER_EXAMPLE,
    "contracted": PER_EXAMPLE + 'debias = "none"\n',
    "tuned": PER_EXAMPLE + '[strategy]\nname = "fedadam"\nself_tuning = true\nlearning_rate = 0.01\n',
    "dp_sgd": GUARANTEE + 'mechanism = "dp-sgd"\nunit = "example"\nsampling_probability = 1.0\n',
    "site": PER_SITE + '[strategy]\nname = "fedavg"\nweights = "uniform"\n',
    "open": '[privacy]\nmechanism = "none"\n',
}
CASES = [
    "train-fixed-plain",
    "train-fixed-masked",
    "train-contracted-plain",
    "train-tuned-plain",
    "train-tuned-masked",
    pytest.param("train-dp_sgd-plain", marks=pytest.mark.lengthy),
    pytest.param("train-dp_sgd-masked", marks=pytest.mark.lengthy),
    "gradients-fixed-plain",
    "gradients-tuned-masked",
    "weights-site-plain",
    "weights-site-masked",
    "weights-open-plain",
    "weights-open-masked",
]


def make_values(*shape):
    return (np.arange(np.prod(shape)) ** 2 % 7 - 2).astype(np.float32).reshape(shape) / 4


def make_weights():
    tied = make_values(WIDTH, WIDTH)
    return {"0.weight": tied, "1.weight": tied, "0.bias": make_values(WIDTH), "1.bias": -make_values(WIDTH)}


def write_study(folder, method, is_masked):
    """Write the study's files in full, because the masks depend on every setting and key."""
    (folder / "clients").mkdir(parents=True)
    (folder / "initial.safetensors").write_bytes(layout.dump(make_weights(), {}))
    settings = 'name = "loop"\ntrainer = "external"\nrounds = 2\n[round]\nquorum = 3\ndeadline = "2h"\n'
    settings += '[train]\nlearning_rate = 0.25\ntied = [["0.weight", "1.weight"]]\n' + METHODS[method]
    if is_masked:
        settings += "[secure_aggregation]\n"
    unit = "client" if method == "site" else "example"
    adjacency = "replace-one" if method == "site" else "add-or-remove"
    for client, examples in EXAMPLES.items():
        settings += f'[[client]]\nid = "{client}"\nexamples = {examples}\n'
        own = f'id = "{client}"\ndata = ""\n'
        if method != "open":
            own += f'[budget]\nunit = "{unit}"\nadjacency = "{adjacency}"\nepsilon = 9.0\ndelta = 1e-5\n'
        own += '[[agreement]]\nfederation = "loop"\ntask = "external"\n'
        if method == "open":
            own += 'mechanisms = ["none"]\n'
        else:
            own += 'mechanisms = ["ornstein-uhlenbeck", "dp-sgd"]\nmax_epsilon = 9.0\n'
        if is_masked:
            private, public = format_key_pair(X25519PrivateKey.from_private_bytes(bytes([examples] * 32)))
            (folder / "clients" / f"{client}.key").write_text(private)
            settings += f'key = "{public}"\n'
            own += f'key = "{client}.key"\n'
        (folder / "clients" / f"{client}.toml").write_text(own)
    (folder / "federation.toml").write_text(settings)


def answer(round_, call):
    inputs = make_values(EXAMPLES["north"], WIDTH)
    if call == "train":
        model = torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), torch.nn.Linear(WIDTH, WIDTH))
        model[1].weight = model[0].weight
        round_.train(model, (inputs, inputs), lambda output, target: (output * target).sum(dim=1).mean())
    elif call == "gradients":
        round_.submit_gradients(scale_weights, (inputs,), batch_size=8)
    else:
        change = 1 if round_.number == 0 else 2**-12  # only the first round's update is clipped
        round_.submit({name: array * (1 + change) for name, array in round_.weights.items()})


def scale_weights(weights, batch, seeds):
    (inputs,) = batch
    return {name: np.multiply.outer(inputs[:, 0], array) for name, array in weights.items()}


def digest_repeatable_part(upload):
    """Leave out the shares' encryption, which OpenSSL randomises, and the ledger's entry. Round the stated numbers."""
    tensors = layout.load(upload)
    tensors.pop("sealed", None)
    metadata = dict(layout.layout_of(upload).metadata)
    metadata.pop(ENTRY, None)
    statement = json.loads(metadata.pop("privacy", "{}"), parse_float=lambda text: f"{float(text):.10g}")
    return sha256(layout.dump(tensors, metadata | {"privacy": json.dumps(statement)}))


@pytest.mark.lengthy
@pytest.mark.parametrize("case", CASES)
def test_release_and_upload_have_the_recorded_bytes(tmp_path, monkeypatch, case):
    call, method, masking = case.split("-")
    monkeypatch.setenv(sitecustomize.STREAM, "recorded")
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr(threads, "SPAN_ELEMENTS", 2**15)  # the weight fills several spans
    write_study(tmp_path / "loop", method, is_masked=masking == "masked")
    federation = Federation(tmp_path)
    connection = federation.connect()
    answer(poll(connection), call)
    second_model = layout.dump(make_weights(), Clipping(0.7, "step").to_metadata())
    federation.bucket.create(str(keys.Model("loop", 1)), second_model)
    answer(poll(connection), call)

    uploads = [federation.upload(number) for number in range(2)]
    releases = [connection.state.read(str(keys.Release("loop", number)), limit=ANY_SIZE) for number in range(2)]
    assert list(map(sha256, releases)) == list(map(sha256, uploads))
    assert list(map(digest_repeatable_part, uploads)) == json.loads(DIGESTS.read_text())[case]
