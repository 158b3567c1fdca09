"""One row of a CSV file moves a private site's update by at most the sensitivity, whatever its cells."""

import csv

import numpy as np
import pandas as pd
import polars as pl
import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.utils.data import ConcatDataset, TensorDataset

from examples.recipes.read_file import read_text_with_polars, read_with_pandas
from tests.support.federations.one_site import PrivateSite

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::pandas.errors.ParserWarning")]

HEADER = ["age", "weight", "smoker", "ward", "label", "destination"]
CLASSES = ["home", "ward", "icu"]
NUMBERS = ["age", "weight", "smoker"]
TOLERANCE = 1.001  # of float32


def make_rows(count=40):
    random = np.random.default_rng(0)
    rows = []
    for _ in range(count):
        label = int(random.integers(3))
        flag = str(random.choice(["True", "false", "TRUE", "False"]))
        weight = f"{random.normal():.3f}"
        rows.append([str(random.integers(-3, 4)), weight, flag, str(random.integers(1, 4)), str(label), CLASSES[label]])
    return rows


ROWS = make_rows()
WITH_COMMAS = [[age, weight.replace(".", ","), *others] for age, weight, *others in ROWS]
ODD_CELLS = [
    "",
    " ",
    "NA",
    "nan",
    "unknown",
    "inf",
    "-1",
    "0.5",
    "1,5",
    "true",
    "1e999",
    "9" * 25,
    "9" * 400,
    "2020-01-01",
]
CELLS = st.sampled_from([*ODD_CELLS, "0", "1", "2", "icu"]) | st.text(st.characters(codec="utf-8"), max_size=6)
ODD_ROWS = st.lists(CELLS, min_size=6, max_size=6) | st.lists(CELLS, min_size=1, max_size=9)
POSITIONS = st.sampled_from([0, len(ROWS)]) | st.integers(0, len(ROWS))


class Risk(nn.Module):
    def __init__(self):
        super().__init__()
        self.wards = nn.Embedding(4, 2)
        self.head = nn.Linear(5, 3)

    def forward(self, numbers, codes):
        return self.head(torch.cat([numbers, self.wards(codes)], dim=1))


def scattered_loss(output, target):
    is_label = torch.zeros_like(output).scatter(dim=1, index=target[:, None], value=1.0)
    return -(output.log_softmax(dim=1) * is_label).sum(dim=1).mean()


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("rows")


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    torch.manual_seed(0)
    return {
        "named": PrivateSite(tmp_path_factory.mktemp("named"), Risk(), 41, scattered_loss, columns=[*NUMBERS, "ward"]),
        "positional": PrivateSite(tmp_path_factory.mktemp("positional"), Risk(), 41, scattered_loss),
        "recipe": PrivateSite(tmp_path_factory.mktemp("recipe"), nn.Linear(5, 3), 41),
    }


def write(folder, rows):
    with (folder / "patients.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([HEADER, *rows])
    return folder / "patients.csv"


def follow_recipe(folder, rows):
    return read_with_pandas(write(folder, rows))


def list_updates(sites, frame):
    named = sites["named"].update(((frame, frame["ward"]), frame["label"]))
    positional = sites["positional"].update(((frame[NUMBERS], frame["ward"]), frame["label"]))
    return np.array([named, positional])


@pytest.fixture(scope="module")
def clean(sites, folder):
    updates = {read: list_updates(sites, read(write(folder, ROWS))) for read in (pd.read_csv, pl.read_csv)}
    return updates | {"recipe": sites["recipe"].update(follow_recipe(folder, WITH_COMMAS))}


def test_clean_rows_give_a_large_update(clean):
    assert np.linalg.norm(clean[pd.read_csv], axis=1).min() > 4
    assert np.linalg.norm(clean["recipe"]) > 4
    np.testing.assert_allclose(clean[pd.read_csv], clean[pl.read_csv], atol=1e-4)


@settings(max_examples=60)
@given(row=ODD_ROWS, position=POSITIONS)
@example(row=["unknown"] * 6, position=0)
@example(row=["9" * 25] * 6, position=3)
@example(row=[""] * 6, position=7)
@example(row=["0.5"] * 6, position=40)
@example(row=["1"] * 8, position=0)
def test_one_row_changes_only_its_own_example(sites, folder, clean, row, position):
    with_row = sites["recipe"].update(follow_recipe(folder, [*WITH_COMMAS[:position], row, *WITH_COMMAS[position:]]))
    assert np.linalg.norm(with_row - clean["recipe"]) <= TOLERANCE

    file = write(folder, [*ROWS[:position], row, *ROWS[position:]])
    shifts_columns = position == 0 and len(row) > len(HEADER)  # the next test has this exception
    for read in [pl.read_csv] if shifts_columns else [pl.read_csv, pd.read_csv]:
        try:
            frame = read(file)
        except pd.errors.ParserError, pl.exceptions.ComputeError, OverflowError:
            continue
        assert np.linalg.norm(list_updates(sites, frame) - clean[read], axis=1).max() <= TOLERANCE


@settings(max_examples=10)
@given(cell=st.complex_numbers(), name=st.sampled_from([*NUMBERS, "ward", "label"]), position=POSITIONS)
@example(cell=(-1) ** 0.425, name="weight", position=3)
@example(cell=1j, name="label", position=0)
def test_one_complex_number_changes_only_its_own_example(sites, folder, clean, cell, name, position):
    frame = pd.read_csv(write(folder, [*ROWS[:position], ROWS[0], *ROWS[position:]]))
    cells = frame[name].astype(float).tolist()
    cells[position] = cell
    frame[name] = cells
    assert frame[name].dtype.kind == "c"
    assert np.linalg.norm(list_updates(sites, frame) - clean[pd.read_csv], axis=1).max() <= TOLERANCE


class Pixels(nn.Linear):
    def forward(self, pixels):
        return super().forward(pixels.float() if pixels.is_floating_point() else pixels / 255)


IMAGES = torch.randint(256, (len(ROWS), 1, 4), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
PARTS = [TensorDataset(image, torch.tensor([number % 3])) for number, image in enumerate(IMAGES)]
DTYPES = st.sampled_from([torch.uint8, torch.int64, torch.bool, torch.float16, torch.float32, torch.float64])


@pytest.fixture(scope="module")
def pixel_site(tmp_path_factory):
    torch.manual_seed(0)
    return PrivateSite(tmp_path_factory.mktemp("pixels"), Pixels(4, 3), 41)


@settings(max_examples=15)
@given(dtypes=st.lists(DTYPES, min_size=1, max_size=3), width=st.sampled_from([4, 5]), position=POSITIONS)
@example(dtypes=[torch.float32, torch.int64], width=4, position=40)
@example(dtypes=[torch.uint8, torch.float32], width=4, position=0)
@example(dtypes=[torch.uint8, torch.int64], width=5, position=0)
@example(dtypes=[torch.uint8, torch.int64, torch.int64], width=4, position=7)
def test_one_part_changes_only_its_own_example(pixel_site, dtypes, width, position):
    odd_part = TensorDataset(torch.ones(1, width).to(dtypes[0]), *(torch.ones(1).to(dtype) for dtype in dtypes[1:]))
    with_part = pixel_site.update(ConcatDataset([*PARTS[:position], odd_part, *PARTS[position:]]))
    assert np.linalg.norm(with_part - pixel_site.update(ConcatDataset(PARTS))) <= TOLERANCE


def test_the_line_for_polars_reads_a_late_odd_row(folder):
    text = read_text_with_polars(write(folder, [*ROWS * 3, ["unknown"] * 8]))
    ages = text["age"].cast(pl.Float64, strict=False)
    assert ages.to_list() == [*(float(row[0]) for row in ROWS * 3), None]


def test_only_the_recipe_handles_an_overlong_first_line(sites, folder, clean):
    frame = pd.read_csv(write(folder, [["1"] * 7, *ROWS]))
    assert np.linalg.norm(list_updates(sites, frame) - clean[pd.read_csv], axis=1).min() > 2


@pytest.mark.parametrize("rows", [ROWS, WITH_COMMAS], ids=["points", "commas"])
def test_the_recipe_keeps_clean_values(folder, rows):
    frame, labels = follow_recipe(folder, rows)
    expected = [
        [int(age), float(weight), flag.lower() == "true", ward == "2", ward == "3"]
        for age, weight, flag, ward, *_ in ROWS
    ]
    np.testing.assert_allclose(frame, expected, rtol=1e-6)
    assert labels.tolist() == [int(row[4]) for row in ROWS]
