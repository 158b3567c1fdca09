"""The templates of `fedbucket new --template`, with synthetic examples to run them on."""

import csv
import io
import re
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

FULL_BATCH = "ornstein-uhlenbeck"  # the mechanism with which the templates take one full-batch step per round
DP_SGD = "dp-sgd"
TEST_SET = -1  # passed in place of a client's number, to generate the test set

_IMAGE_SIZE = 28  # pixels
_STRIPE_PERIOD = 3  # rows of pixels from one stripe to the next
_SHAPE_BRIGHTNESS = 150  # grey levels above the noisy background
_SHAPE_COUNT = 4
_FEATURES = 8
_CLIENT_SHIFT = 1.5  # added to one feature at each client
_SCORE_NOISE_SD = 0.5
_STRAIN_MARKERS = ((0, 1), (2, 3), (4, 5))  # the features that each strain of the infection raises
_MARKER_SHIFT = 2.5  # in standard deviations

Make = Callable[[np.random.Generator, int, int], bytes]  # (random, examples, the client's number) → a file


class PrivateSettings(NamedTuple):
    """A template's settings under differential privacy, with a clip norm of 1. See `benchmarks.templates`.

    Attributes:
        rounds, learning_rate, sampling_probability: the settings for DP-SGD, which uses plain SGD.
        scale: a factor on the number of synthetic examples. Under noise, a model trained from scratch needs more.
        mechanism: the template's default mechanism.
        classes: the number of classes, if the model is known to be a classifier.
    """

    rounds: int
    learning_rate: float
    sampling_probability: float
    scale: int = 1
    mechanism: str = FULL_BATCH
    classes: int | None = None


class TaskTemplate(NamedTuple):
    """A template: its task, its synthetic data and its settings.

    Attributes:
        task: the file in this folder that becomes task.py.
        suffix: the suffix of the data files.
        make: the function that generates one data file.
        rounds: the number of rounds without privacy.
        train: the settings of local training, as TOML values.
        needs: the command that installs the task's further dependencies; None if it has none.
        private: the settings under differential privacy; None if the task cannot protect single examples.
        extra: the extra that installs all that a local run needs.
    """

    task: str
    suffix: str
    make: Make
    rounds: int
    train: Mapping[str, str]
    needs: str | None = None
    private: PrivateSettings | None = None
    extra: str = "local"


def make_patients(random: np.random.Generator, count: int, client: int) -> bytes:
    """Return the default task's CSV: eight features, and whether the patient is infected.

    A client's patients have only its local strain. Those of the test set have any strain.
    """
    is_infected = random.choice([False, True], count)
    strains = random.integers(len(_STRAIN_MARKERS), size=count)
    if client != TEST_SET:
        strains[:] = client % len(_STRAIN_MARKERS)

    inputs = random.normal(size=(count, _FEATURES))
    for row in np.flatnonzero(is_infected):
        inputs[row, _STRAIN_MARKERS[strains[row]]] += _MARKER_SHIFT
    return _format_table(inputs, is_infected)


def make_images(random: np.random.Generator, count: int, client: int) -> bytes:
    """Return an .npz archive of noisy images of four shapes. At each client, one shape is more frequent."""
    labels = random.choice(_SHAPE_COUNT, count, p=_class_shares(_SHAPE_COUNT, client))
    pixels = np.stack([_draw_shape(random, int(label)) for label in labels])
    archive = io.BytesIO()
    np.savez_compressed(archive, images=pixels, labels=labels)
    return archive.getvalue()


def _draw_shape(random: np.random.Generator, label: int) -> NDArray[np.uint8]:
    """Return a grey image of a disc, a square, a cross or stripes, with a random position and size."""
    centre_y, centre_x = random.integers(9, 19, size=2)  # far enough from the edges for the largest shape
    rows, columns = np.mgrid[:_IMAGE_SIZE, :_IMAGE_SIZE]
    y = rows - centre_y
    x = columns - centre_x
    radius = random.integers(4, 9)

    disc = y**2 + x**2 <= radius**2
    square = np.maximum(abs(y), abs(x)) <= radius
    cross = square & (np.minimum(abs(y), abs(x)) <= 1)
    stripes = square & (y % _STRIPE_PERIOD == 0)
    mask = (disc, square, cross, stripes)[label]

    background = random.normal(loc=60, scale=30, size=mask.shape)
    image: NDArray[np.uint8] = np.clip(_SHAPE_BRIGHTNESS * mask + background, 0, 255).astype(np.uint8)
    return image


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


def make_texts(random: np.random.Generator, count: int, client: int) -> bytes:
    """Return a CSV of made-up messages to a shop, on three subjects; each client has more of one subject."""
    table = io.StringIO(newline="")
    writer = csv.writer(table, lineterminator="\n")
    writer.writerow(["text", "label"])
    for label in random.choice(list(_SENTENCES), count, p=_class_shares(len(_SENTENCES), client)):
        writer.writerow([_draw_sentence(random, str(label)), label])
    return table.getvalue().encode()


def _draw_sentence(random: np.random.Generator, label: str) -> str:
    """Return a random sentence on a subject, with one alternative chosen from each {a|b}."""
    pattern = str(random.choice(_SENTENCES[label]))
    sentence = ""
    for part in re.split("[{}]", pattern):  # the text between two groups is a part with a single alternative
        sentence += str(random.choice(part.split("|")))
    return sentence


def make_numbers(random: np.random.Generator, count: int, client: int) -> bytes:
    """Return a CSV of eight features and a class that depends linearly on them; each client has one feature shifted."""
    inputs = random.normal(size=(count, _FEATURES))
    if client != TEST_SET:
        inputs[:, client % _FEATURES] += _CLIENT_SHIFT
    coefficients = np.linspace(-1, 1, _FEATURES)
    scores = inputs @ coefficients + _SCORE_NOISE_SD * random.normal(size=count)
    return _format_table(inputs, scores > 0)


def _format_table(inputs: NDArray[np.float64], classes: NDArray[np.bool_]) -> bytes:
    """Return a CSV of the features, followed by the class as 0 or 1."""
    rows = np.column_stack([inputs, classes])
    feature_names = [f"feature_{number}" for number in range(_FEATURES)]
    header = ",".join([*feature_names, "class"])
    table = io.BytesIO()
    np.savetxt(table, rows, fmt="%.4g", delimiter=",", header=header, comments="")
    return table.getvalue()


def _class_shares(classes: int, client: int) -> NDArray[np.float64]:
    """Return the classes' probabilities. At a client, one class is four times as likely as each other class."""
    weights = np.ones(classes)
    if client != TEST_SET:
        weights[client % classes] = 4
    shares: NDArray[np.float64] = weights / weights.sum()
    return shares


# The settings under differential privacy for the default task, and for a user's own script.
PRIVATE_WITHOUT_TEMPLATE = PrivateSettings(rounds=10, learning_rate=1.0, sampling_probability=0.25, scale=5)
_ADAM = {"optimizer": '"adam"', "local_epochs": "2", "batch_size": "16"}
TEMPLATES: Mapping[str, TaskTemplate] = {
    "image": TaskTemplate(
        task="image_task.py",
        suffix="npz",
        make=make_images,
        rounds=10,
        train=_ADAM | {"learning_rate": "0.003"},
        private=PrivateSettings(
            rounds=10, learning_rate=1.0, sampling_probability=0.03125, scale=10, classes=_SHAPE_COUNT
        ),
    ),
    "text": TaskTemplate(
        task="text_task.py",
        suffix="csv",
        make=make_texts,
        rounds=10,
        train=_ADAM | {"learning_rate": "0.003"},
        private=PrivateSettings(
            rounds=10, learning_rate=1.0, sampling_probability=0.25, scale=5, classes=len(_SENTENCES)
        ),
    ),
    "lora-text": TaskTemplate(
        task="lora_text_task.py",
        suffix="csv",
        make=make_texts,
        rounds=5,
        train=_ADAM | {"learning_rate": "0.01", "local_epochs": "1"},
        needs="pip install transformers peft",
        extra="lora",
        private=PrivateSettings(rounds=3, learning_rate=2.0, sampling_probability=0.25, classes=len(_SENTENCES)),
    ),
    "sklearn": TaskTemplate(
        task="sklearn_task.py",
        suffix="csv",
        make=make_numbers,
        rounds=10,
        train={"learning_rate": "0.01", "batch_size": "16"},
        needs="pip install scikit-learn",
        extra="sklearn",
    ),
}
