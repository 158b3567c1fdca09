"""The loans example: its files, the protected attributes that it ignores, and the gain of a small lender."""

import csv
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from benchmarks.tables.loans import EXAMPLE, METHODS, measure, table
from fedbucket.protocol.settings import read_federation

FOLDER = EXAMPLE.parent


@pytest.fixture
def one_thread() -> Iterator[None]:
    """Use one thread, as the benchmark does. On a busy machine, several threads are many times slower."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def loans(file: Path) -> list[dict[str, str]]:
    with file.open(encoding="utf-8") as rows:
        return list(csv.DictReader(rows))


def test_loans_are_split_by_purpose():
    files = sorted((FOLDER / "data").glob("*.csv"))
    by_lender = {file.stem: loans(file) for file in files}
    all_loans = [loan for portfolio in by_lender.values() for loan in portfolio]
    assert len(all_loans) == 1000
    assert sum(loan["outcome"] == "bad" for loan in all_loans) == 300
    purposes = [{loan["purpose"] for loan in portfolio} for portfolio in by_lender.values()]
    distinct_purposes = set().union(*purposes)
    assert sum(map(len, purposes)) == len(distinct_purposes)  # no two lenders share a purpose


def test_protected_attributes_are_ignored():
    schema = read_federation(EXAMPLE).table
    assert schema is not None
    # The purpose is not a protected attribute, but it identifies the lender.
    assert {"sex", "age", "dependants", "foreign", "purpose"} == set(schema.ignore)
    assert not set(schema.ignore) & set(schema.columns)


@pytest.mark.slow
@pytest.mark.lengthy
@pytest.mark.usefixtures("one_thread")
def test_small_lender_gains_from_federation():
    scores = list(measure(seed=1))
    rows = table([*scores, *scores], seeds=2)  # one seed, repeated because a standard deviation needs two
    # "on" names the loans that are scored, and "of" the metric.
    assert [(row["lender"], row["on"], row["of"]) for row in rows] == [
        (lender, on, metric)
        for lender in read_federation(EXAMPLE).roster
        for on in ("all", "own")
        for metric in ("auc", "accuracy")
    ]
    for row in rows:
        for method in METHODS:
            assert 0 <= row[method] <= 1
    (small_lender,) = (row for row in rows if (row["lender"], row["on"], row["of"]) == ("education", "all", "auc"))
    assert small_lender["federated, no noise"] > small_lender["alone"] + 0.05
