"""Least squares with three weights, for `Round.train` and for `Round.submit_gradients`."""

from dataclasses import replace

import numpy as np
import torch

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import Federation, poll

PROTECTED = ("--epsilon", 4, "--protect", "example")
ZEROS = {"weight": np.zeros((1, 3), np.float32)}
CALLS = ["train", "submit_gradients"]


def start(folder, *options, initial=ZEROS, **arguments):
    return Federation(folder, *PROTECTED, *options, initial=initial, **arguments)


def draw_rows(count):
    inputs = np.random.default_rng(count).normal(size=(count, 3)).astype(np.float32)
    return inputs, inputs @ np.array([[1], [-1], [0]], np.float32)  # the true weights are (1, -1, 0)


def gradients(weights, batch, seeds):
    """Return each example's gradient of the squared error, with shape (examples, 1, features)."""
    inputs, targets = batch
    residuals = (inputs * weights["weight"]).sum(axis=1, keepdims=True) - targets
    return {"weight": (2 * residuals * inputs)[:, None, :]}


def answer(round_, call, rows, **options):
    """Answer a round with the method named `call`, which is one of CALLS. `rows` is (inputs, targets)."""
    if call == "train":
        inputs = rows[0]
        model = torch.nn.Linear(inputs.shape[1], 1, bias=False)
        return round_.train(model, rows, torch.nn.functional.mse_loss, **options)
    return round_.submit_gradients(gradients, rows, **options)


def compute_step(federation, call, rows, weights=None):
    """Return the step of client north before noise, at `weights` or else at the global weights."""
    round_ = poll(federation.connect())
    client = read_client(federation.file())
    settings = federation.settings
    mechanism = mechanism_of(settings, "north")
    assignment = Assignment(client.agreement[0], settings, 0, round_.content, mechanism, NO_CHECKPOINTS, client=client)
    if weights is not None:
        assignment = replace(assignment, model=layout.dump(weights, {}))
    # Return the result of the training, instead of adding noise to it and uploading it.
    round_.connection.submit_step = lambda _round, learn, *_: learn(assignment)
    return answer(round_, call, rows).difference["weight"][0]  # the weight matrix has one row
