"""Only the model and the loss decide which frames and series become integers."""

import pandas as pd
import pytest
import torch
from torch import nn
from torch.distributions import Bernoulli, Categorical
from torch.nn import functional

from fedbucket.api.connect.pytorch import apply_names
from fedbucket.networks.pytorch.data.script_data import to_dataset
from fedbucket.networks.pytorch.data.structures import list_tensors
from fedbucket.networks.pytorch.user_task.task import task_of

INPUTS = torch.zeros(2, 2)


def read_dtypes(model, data, loss=None):
    functions = {"model": lambda: model, "data": print} | ({"loss": loss} if loss else {})
    selected, _ = apply_names(data, (), (), "data", is_strict=False)
    return [tensor.dtype for tensor in list_tensors(to_dataset(selected, "data", task_of(functions, ""))[0])]


def require_long(output, target):
    assert target.dtype == torch.int64
    return output.mean()


CLASS_LOSSES = {
    "default": None,
    "keywords": lambda output, target: -output.gather(dim=1, index=target[:, None]).mean(),
    "scatter": lambda output, target: -(output * torch.zeros_like(output).scatter(1, target[:, None], 1)).sum(),
    "take": lambda output, target: -output.take_along_dim(target[:, None], 1).mean(),
    "list index": lambda output, target: -list(output[0])[target.item()],
    "assertion": require_long,
    "from 1": lambda output, target: functional.cross_entropy(output, target - 2),
    "distribution": lambda output, target: -Categorical(logits=output).log_prob(target).mean(),
    "converts": lambda output, target: functional.cross_entropy(output, target.long(), torch.tensor([1.0, 5.0])),
    "compares": lambda output, target: -(output * (torch.arange(2) == target[:, None])).sum(),
    "mixes": lambda output, target: -(target * output[:, 1].log() + (1 - target) * output[:, 0].log()).mean(),
}
AMOUNT_LOSSES = {
    "variance": lambda output, target: functional.gaussian_nll_loss(output[:, 0], target, output[:, 1].exp()),
    "variance first": lambda output, target: functional.gaussian_nll_loss(output[:, 1], target, output[:, 0].exp()),
    "quantiles": lambda output, target: (
        (torch.tensor([0.1, 0.9]) - (target[:, None] < output).float()) * (target[:, None] - output)
    ).mean(),
    "hurdle": lambda output, target: (
        (target == 0) * -output[:, 0] + (target > 0) * (output[:, 0] + (output[:, 1] - target).abs())
    ).mean(),
    "poisson": lambda output, target: functional.poisson_nll_loss(output.mean(dim=1), target),
    "one logit": lambda output, target: -Bernoulli(logits=output[:, 0]).log_prob(target).mean(),
}


@pytest.mark.parametrize("values", [[1, 0], [1, None], ["1", "unknown"], [1, 0.5]], ids=str)
@pytest.mark.parametrize("loss", [*CLASS_LOSSES, *AMOUNT_LOSSES])
def test_the_loss_decides_the_type_of_the_targets(loss, values):
    _, dtype = read_dtypes(nn.Linear(2, 2), (INPUTS, pd.Series(values)), (CLASS_LOSSES | AMOUNT_LOSSES)[loss])
    assert dtype == (torch.int64 if loss in CLASS_LOSSES else torch.float32)


class Wide(nn.Module):
    """Takes thirty series, and looks up the first fifteen together."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(10, 1)
        self.head = nn.Linear(15, 2)

    def forward(self, *columns):
        codes = torch.stack(columns[:15], dim=1) - 2015
        return self.head(torch.stack(columns[15:], dim=1)) + self.table(codes).sum(dim=1)


def test_only_the_codes_among_many_series_become_integers():
    dtypes = read_dtypes(Wide(), (tuple(pd.Series([2016, 2017]) for _ in range(30)), pd.Series([0, 1])))
    assert dtypes == [torch.int64] * 15 + [torch.float32] * 15 + [torch.int64]


def test_a_single_frame_can_hold_codes():
    model = nn.Sequential(nn.Embedding(3, 2), nn.Flatten())
    assert read_dtypes(model, (pd.DataFrame([[1, None]]), pd.Series([0]))) == [torch.int64] * 2


@pytest.mark.parametrize("values", [[1, 0], [1, None]], ids=str)
def test_no_cell_turns_a_nested_pair_into_two_examples(values):
    data = (pd.Series([0.5, 1.5]), pd.Series([1, 0])), (pd.Series([0.5, 1.5]), pd.Series(values))
    assert len(read_dtypes(nn.Linear(2, 2), data)) == 4


def test_a_fraction_among_labels_is_reported(caplog):
    read_dtypes(nn.Linear(2, 2), (INPUTS, pd.Series([1, 0.5], name="share")), CLASS_LOSSES["mixes"])
    assert "takes 'share' as integers, but 1 of the values have a fraction" in caplog.text


def test_soft_labels_stay_floats_without_privacy():
    task = task_of({"model": lambda: nn.Linear(2, 2), "data": print, "loss": CLASS_LOSSES["mixes"]}, "")
    assert to_dataset((INPUTS, pd.Series([1, 0.5])), "data", task)[1][1].item() == 0.5
