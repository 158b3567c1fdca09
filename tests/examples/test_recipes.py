"""The recipes in examples/recipes that no other test uses."""

import pandas as pd
import pytest
import torch

from examples.recipes import time_series
from examples.recipes.fixed_features import build_head
from examples.recipes.numbers_and_categories import Risk, make_dataset
from examples.recipes.split_by_content import select_split

VISITS = [{"patient_id": str(number // 2), "visit": str(number)} for number in range(1000)]


def test_each_person_is_in_one_split():
    training = {row["patient_id"] for row in select_split(VISITS, "train")}
    held_out = {row["patient_id"] for row in select_split(VISITS, "validation")}
    assert len(training) + len(held_out) == len(training | held_out) == 500
    assert len(held_out) == pytest.approx(100, abs=25)
    assert select_split(VISITS, "test") == VISITS


@pytest.mark.parametrize("split", ["train", "validation"])
def test_removing_a_row_moves_no_other(split):
    assert select_split(VISITS[1:], split) == [row for row in select_split(VISITS, split) if row != VISITS[0]]


def test_no_window_spans_two_persons():
    ids = torch.tensor([1] * 26 + [2] * 25)
    inputs, targets = time_series.collate(time_series.group_by_person(torch.arange(51), ids))
    assert inputs.tolist() == [list(range(start, start + 24)) for start in (0, 1, 26)]
    assert targets.tolist() == [[24], [25], [50]]


def test_an_unknown_ward_has_a_code_that_the_model_accepts():
    frame = pd.DataFrame({"age": 50.0, "weight": 70.0, "ward": ["medicine", "other", None], "died": 0})
    (numbers, codes), targets = make_dataset(frame)
    assert codes.tolist() == [2, 0, 0]
    assert Risk()(torch.tensor(numbers.to_numpy("float32")), torch.tensor(codes.tolist())).shape == targets.shape


def test_the_head_has_one_output_per_class():
    assert build_head(33, classes=10)(torch.zeros(2, 33)).shape == (2, 10)
