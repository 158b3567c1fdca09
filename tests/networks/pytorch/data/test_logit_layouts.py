"""PyTorch's cross-entropy gets the logits of a Hugging Face output with their classes on the second axis."""

import pytest
import torch
from torch.nn import functional

from fedbucket.networks.pytorch.data.hugging_face import call_on_output

CLASSES = 3


@pytest.mark.parametrize(
    ("shape", "class_axis"),
    [((2, CLASSES), 1), ((2, 5, CLASSES), 2), ((2, CLASSES, CLASSES), 2), ((2, CLASSES, 4, 5), 1)],
    ids=["sequences", "tokens", "as many tokens as classes", "pixels"],
)
def test_the_loss_is_the_mean_negative_log_probability_of_the_labels(shape, class_axis, generator):
    logits = torch.from_numpy(generator.standard_normal(shape))
    log_probabilities = logits.log_softmax(class_axis)
    labels = log_probabilities.argmax(class_axis)
    loss = call_on_output(functional.cross_entropy, {"logits": logits}, labels)
    torch.testing.assert_close(loss, -log_probabilities.amax(class_axis).mean())
