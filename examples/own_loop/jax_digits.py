"""A network in JAX on handwritten digits, with differential privacy for each image. It needs no PyTorch.

python jax_digits.py new
fedbucket emulate digits/federation.toml
python jax_digits.py runs/digits/clients/north.toml    (and the same for south and west)
"""

import sys
from typing import Any

import jax
import numpy as np
from sklearn.datasets import load_digits

import fedbucket

SITES = ("north", "south", "west")
ROWS_PER_SITE = 500


def read_rows(part: int) -> tuple[Any, Any]:
    """Return the images and labels of site number `part`, or of the test set if `part` is `len(SITES)`."""
    pixels, labels = load_digits(return_X_y=True)
    shuffled = np.random.default_rng(0).permutation(len(labels))
    rows = shuffled[part * ROWS_PER_SITE : (part + 1) * ROWS_PER_SITE]
    images = (pixels[rows] - 5) / 6  # standardise with public constants: the site's own statistics are private
    return images.astype(np.float32), labels[rows]


def initialise() -> dict[str, Any]:
    """Return random weights, divided by √64 = 8 so that sums over the 64 pixels keep the pixels' scale."""
    hidden_key, output_key = jax.random.split(jax.random.key(0))
    return {
        "hidden": {"kernel": jax.random.normal(hidden_key, (64, 32)) / 8, "bias": jax.numpy.zeros(32)},
        "output": {"kernel": jax.random.normal(output_key, (32, 10)) / 8, "bias": jax.numpy.zeros(10)},
    }


def predict(params: Any, images: Any) -> Any:
    hidden = jax.numpy.tanh(images @ params["hidden"]["kernel"] + params["hidden"]["bias"])
    return hidden @ params["output"]["kernel"] + params["output"]["bias"]


def loss(params: Any, example: Any, seed: Any) -> Any:
    """Return the loss of one example. Dropout would draw from `jax.random.key(seed)`."""
    image, label = example
    return -jax.nn.log_softmax(predict(params, image))[label]


def take_part(settings: str) -> None:
    params = initialise()
    gradients = jax.jit(jax.vmap(jax.grad(loss), in_axes=(None, 0, 0)))  # one gradient per example
    with fedbucket.connect(settings) as client:
        rows = read_rows(SITES.index(client.id))
        for round_ in client.rounds():
            round_.submit_gradients(gradients, rows, like=params)
        params = client.final_model().weights_like(params)
    images, labels = read_rows(len(SITES))
    print(f"test accuracy: {np.mean(predict(params, images).argmax(axis=1) == labels):.2f}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    if sys.argv[1] == "new":
        fedbucket.new_from_model("digits", initialise(), dict.fromkeys(SITES, ROWS_PER_SITE), epsilon=4)
    else:
        take_part(sys.argv[1])
