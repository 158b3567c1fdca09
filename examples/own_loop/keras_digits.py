"""A Keras network on handwritten digits, with differential privacy for each image. Set KERAS_BACKEND=jax.

python keras_digits.py new
fedbucket emulate digits/federation.toml
python keras_digits.py runs/digits/clients/north.toml    (and the same for south and west)
"""

import sys
from typing import Any

import jax
import keras
import numpy as np
from sklearn.datasets import load_digits

import fedbucket

SITES = ("north", "south", "west")
ROWS = 500  # per site; the remaining 297 images are the test set


def read_rows(part: int) -> tuple[Any, Any]:
    """Return the images and labels of site number `part`, or of the test set if `part` is `len(SITES)`."""
    pixels, labels = load_digits(return_X_y=True)
    shuffled = np.random.default_rng(0).permutation(len(labels))
    start = part * ROWS
    rows = shuffled[start : start + ROWS]
    images = (pixels[rows] - 5) / 6  # standardise with public constants: the site's own statistics are private
    return images.astype(np.float32), labels[rows]


model = keras.Sequential([keras.Input((64,)), keras.layers.Dense(32, activation="tanh"), keras.layers.Dense(10)])


def loss(weights: Any, example: Any, seed: Any) -> Any:
    """Return the loss of one example. `seed` is for random layers such as dropout, and is unused here."""
    image, label = example
    trainable = [weights[variable.path] for variable in model.trainable_variables]
    scores, _ = model.stateless_call(trainable, model.non_trainable_variables, image[None])
    return -jax.nn.log_softmax(scores[0])[label]


def take_part(settings: str) -> None:
    gradients = jax.jit(jax.vmap(jax.grad(loss), in_axes=(None, 0, 0)))  # one gradient per example
    with fedbucket.connect(settings) as client:
        rows = read_rows(SITES.index(client.id))
        for round_ in client.rounds():
            round_.submit_gradients(gradients, rows)  # clips each gradient, and uploads their sum with noise
        weights = client.final_model().weights
    for variable in model.trainable_variables:
        variable.assign(weights[variable.path])
    images, labels = read_rows(len(SITES))
    print(f"test accuracy: {np.mean(model(images).argmax(axis=1) == labels):.2f}")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    if sys.argv[1] == "new":
        initial = {variable.path: variable.numpy() for variable in model.trainable_variables}
        fedbucket.new_from_model("digits", initial, dict.fromkeys(SITES, ROWS), epsilon=4)
    else:
        take_part(sys.argv[1])
