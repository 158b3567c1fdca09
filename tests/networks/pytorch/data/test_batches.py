"""Batches sliced from memory equal those that `DataLoader` collates row by row."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import BatchSampler, ConcatDataset, DataLoader, Dataset, RandomSampler, Subset, TensorDataset

from fedbucket.networks.pytorch.data.batches import NestedTensorDataset, batches, in_memory
from fedbucket.networks.pytorch.data.collation import load_batches
from fedbucket.networks.pytorch.privacy.private_examples import private_rows
from fedbucket.networks.pytorch.user_task.task import task_of

ROWS = TensorDataset(torch.randn(103, 5), torch.arange(103) % 3)


class Augmented(TensorDataset):
    """A dataset whose rows differ from its stored tensors."""

    def __getitem__(self, row: int) -> tuple[torch.Tensor, ...]:
        return tuple(tensor[row] + 1 for tensor in self.tensors)


def shuffled_options(dataset: Dataset[Any]) -> dict[str, Any]:
    order = torch.Generator().manual_seed(5)
    sampler = BatchSampler(RandomSampler(dataset, generator=order), 10, drop_last=False)
    return {"batch_sampler": sampler, "generator": order}


@pytest.mark.parametrize(
    "dataset",
    [
        ROWS,
        Subset(ROWS, range(50)),
        Subset(ROWS, range(-7, 0)),
        Subset(ROWS, [5, 3, 9, 1, 0, 77]),
        ConcatDataset([ROWS, Subset(ROWS, range(7))]),
        Augmented(*ROWS.tensors),
        ConcatDataset([ROWS, Augmented(*ROWS.tensors)]),
    ],
    ids=["all", "the first", "the last", "some", "pooled", "augmented", "partly augmented"],
)
@pytest.mark.parametrize("options", [shuffled_options, lambda _: {"batch_size": 64}], ids=["drawn", "in order"])
def test_batches_are_those_of_a_plain_loader(dataset: Dataset[Any], options: Any):
    plain = list(DataLoader(dataset, **options(dataset)))
    ours = list(batches(dataset, **options(dataset)))
    for expected, actual in zip(plain, ours, strict=True):
        for expected_tensor, actual_tensor in zip(expected, actual, strict=True):
            assert torch.equal(expected_tensor, actual_tensor)
            assert expected_tensor.stride() == actual_tensor.stride()


def test_the_next_epoch_is_in_the_order_of_a_plain_loader():
    plain = shuffled_options(ROWS)
    ours = shuffled_options(ROWS)
    num_batches = 11  # 103 rows in batches of 10
    for _epoch in range(2):
        assert len(list(DataLoader(ROWS, **plain))) == num_batches
        assert len(list(batches(ROWS, **ours))) == num_batches
    # The generator's state determines the next epoch's order.
    assert torch.equal(plain["generator"].get_state(), ours["generator"].get_state())


def test_augmented_rows_are_not_sliced_from_memory():
    assert in_memory(Augmented(*ROWS.tensors)) is None


def test_mixed_shapes_are_loaded_by_row():
    task = SimpleNamespace(module=None, has_own_collate=False, split_example=lambda example, _: example)
    mixed = ConcatDataset([ROWS, TensorDataset(torch.zeros(2, 7), torch.arange(2))])
    (parts,) = load_batches(task, mixed, batch_size=200)  # a single batch, with one part for each shape
    assert [part.inputs.shape for part in parts] == [(103, 5), (2, 7)]
    with_one_wider_row = Subset(mixed, range(len(ROWS) + 1))
    assert private_rows(task, with_one_wider_row, "cpu", micro_batch=None)[1] is None  # the rows are not stacked


def test_parts_of_different_types_are_not_joined():
    inputs, targets = ROWS.tensors
    assert in_memory(ConcatDataset([ROWS, TensorDataset(inputs.double(), targets)])) is None
    with_empty_part = ConcatDataset([ROWS, TensorDataset(torch.zeros(0).double(), torch.zeros(0))])
    assert [tensor.dtype for tensor in in_memory(with_empty_part)] == [inputs.dtype, targets.dtype]


def test_nested_tensors_are_stacked_once_for_private_training():
    numbers, codes, labels = torch.randn(6, 2), torch.arange(6), torch.arange(6) % 2
    dataset = Subset(NestedTensorDataset(({"numbers": numbers, "codes": codes}, labels)), range(4))
    inputs, targets = private_rows(task_of({"model": print, "data": print}, version=""), dataset, "cpu", None)
    assert torch.equal(inputs["numbers"], numbers[:4])
    assert torch.equal(targets, labels[:4])
    ((joined, _),) = batches(ConcatDataset([dataset, dataset]), batch_size=8)
    assert joined["codes"].tolist() == [0, 1, 2, 3] * 2
