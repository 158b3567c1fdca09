"""`fedbucket new --template`: a federation of another kind of data, with made-up examples to run it on."""

import csv
import io
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

FULL_BATCH = "ornstein-uhlenbeck"
DP_SGD = "dp-sgd"
TEST_SET = -1  # in place of a client's number

_SIZE = 28  # pixels
_FEATURES = 8

Make = Callable[[np.random.Generator, int, int], bytes]  # (random, examples, the client's number) → a file


class PrivateSettings(NamedTuple):
    """A template's settings under differential privacy, with a clip norm of 1. See `benchmarks.templates`.

    Attributes:
        rounds, learning_rate, sampling_probability: of DP-SGD, with plain SGD.
        scale: how many times as many examples the clients get: a model trained from scratch needs more under noise.
        mechanism: the default.
        server_rate: FedAdam's learning rate, where a round is one full-batch step.
    """

    rounds: int
    learning_rate: float
    sampling_probability: float
    scale: int = 1
    mechanism: str = FULL_BATCH
    server_rate: float = 0.015


class Kind(NamedTuple):
    """What differs from the federation that `fedbucket new` writes without a template.

    Attributes:
        task: the file of this folder that becomes task.py.
        suffix: of the data files.
        make: makes one.
        rounds: of the federation.
        train: the settings of local training.
        needs: what else is to be installed, as a command; None for nothing.
        private: what differs under differential privacy; None if the task cannot protect single examples.
    """

    task: str
    suffix: str
    make: Make
    rounds: int
    train: Mapping[str, str]
    needs: str | None = None
    private: PrivateSettings | None = None


def images(random: np.random.Generator, count: int, client: int) -> bytes:
    """Return an archive of images of four shapes, in noise; each client has more of one shape."""
    labels = random.choice(4, count, p=_more_of(4, client))
    drawn = np.stack([_drawn(random, int(label)) for label in labels])
    archive = io.BytesIO()
    np.savez_compressed(archive, images=drawn, labels=labels)
    return archive.getvalue()


def _drawn(random: np.random.Generator, label: int) -> NDArray[np.uint8]:
    down, right = np.mgrid[:_SIZE, :_SIZE] - random.integers(9, 19, (2, 1, 1))
    size = random.integers(4, 9)
    near = np.maximum(abs(down), abs(right)) <= size
    shape = (
        down**2 + right**2 <= size**2,
        near,
        near & (np.minimum(abs(down), abs(right)) <= 1),
        near & (down % 3 == 0),
    )[label]
    found: NDArray[np.uint8] = np.clip(150 * shape + random.normal(60, 30, shape.shape), 0, 255).astype(np.uint8)
    return found


_SENTENCES = {
    "billing": (
        "my {invoice|bill|card statement} shows {two|three} charges",
        "please {refund|pay back} what was {charged|taken} in {May|June|July}",
        "why is the {price|fee|amount} higher than {agreed|last month}",
    ),
    "delivery": (
        "the {parcel|package|box} has not {arrived|come} since {Monday|Friday}",
        "the {courier|driver} left it at the {wrong door|neighbour}",
        "where is my {order|parcel}, it was {sent|shipped} a week ago",
    ),
    "repair": (
        "the {screen|display|lamp} {flickers|stays dark} after {an hour|the update}",
        "the {motor|pump|fan} makes a {loud|strange} noise",
        "it does not {start|charge} any more, the {battery|cable} is {hot|broken}",
    ),
}


def texts(random: np.random.Generator, count: int, client: int) -> bytes:
    """Return a CSV of made-up messages to a shop, on three subjects; each client has more of one subject."""
    table = io.StringIO(newline="")
    writer = csv.writer(table, lineterminator="\n")
    writer.writerow(["text", "label"])
    for label in random.choice(list(_SENTENCES), count, p=_more_of(3, client)):
        writer.writerow(["".join(_said(random, str(label))), label])
    return table.getvalue().encode()


def _said(random: np.random.Generator, label: str) -> Iterator[str]:
    """Yield one sentence, each choice in braces made."""
    sentence = str(random.choice(_SENTENCES[label]))
    for part in sentence.replace("}", "{").split("{"):
        yield str(random.choice(part.split("|")))


def numbers(random: np.random.Generator, count: int, client: int) -> bytes:
    """Return a CSV of eight features and a class that depends linearly on them; each client has one feature shifted."""
    inputs = random.normal(size=(count, _FEATURES))
    inputs[:, client % _FEATURES] += 1.5 * (client != TEST_SET)
    classes = inputs @ np.linspace(-1, 1, _FEATURES) + 0.5 * random.normal(size=count) > 0
    header = ",".join([*(f"feature_{number}" for number in range(_FEATURES)), "class"])
    table = io.BytesIO()
    np.savetxt(table, np.column_stack([inputs, classes]), "%.4g", ",", header=header, comments="")
    return table.getvalue()


def _more_of(kinds: int, client: int) -> NDArray[np.float64]:
    shares = np.ones(kinds)
    if client != TEST_SET:
        shares[client % kinds] = 4
    found: NDArray[np.float64] = shares / shares.sum()
    return found


PRIVATE_WITHOUT_TEMPLATE = PrivateSettings(10, 1.0, 0.25)
_ADAM = {"optimizer": '"adam"', "local_epochs": "2", "batch_size": "32"}
TEMPLATES: Mapping[str, Kind] = {
    "image": Kind(
        "image_task.py",
        "npz",
        images,
        10,
        _ADAM | {"learning_rate": "0.003"},
        private=PrivateSettings(10, 1.0, 0.03125, 10),
    ),
    "text": Kind(
        "text_task.py", "csv", texts, 10, _ADAM | {"learning_rate": "0.003"}, private=PrivateSettings(10, 1.0, 0.25, 5)
    ),
    "lora-text": Kind(
        "lora_text_task.py",
        "csv",
        texts,
        5,
        _ADAM | {"learning_rate": "0.01", "local_epochs": "1"},
        "pip install transformers peft",
        PrivateSettings(3, 2.0, 0.25),
    ),
    "sklearn": Kind("sklearn_task.py", "csv", numbers, 10, {"learning_rate": "0.01"}, "pip install scikit-learn"),
}
