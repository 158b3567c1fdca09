"""The lenders' loans: what is in their files, who is told apart by what, and what a small lender gains."""

import csv
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from benchmarks.tables.loans import EXAMPLE, WAYS, measure, table
from fedbucket.protocol.settings import read_federation

FOLDER = EXAMPLE.parent


@pytest.fixture
def one_thread() -> Iterator[None]:
    """As the benchmark trains: on a busy machine, threads that wait for each other are many times slower."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def loans(file: Path) -> list[dict[str, str]]:
    with file.open(encoding="utf-8") as rows:
        return list(csv.DictReader(rows))


def test_the_thousand_loans_are_dealt_out_by_their_purpose():
    by_lender = {file.stem: loans(file) for file in sorted((FOLDER / "data").glob("*.csv"))}
    every = [loan for of in by_lender.values() for loan in of]
    assert len(every) == 1000
    assert sum(loan["outcome"] == "bad" for loan in every) == 300
    purposes = [{loan["purpose"] for loan in of} for of in by_lender.values()]
    assert sum(map(len, purposes)) == len(set().union(*purposes))


def test_borrowers_are_not_told_apart_by_what_they_were_born_with():
    agreed = read_federation(EXAMPLE).table
    assert agreed is not None
    assert {"sex", "age", "dependants", "foreign", "purpose"} == set(agreed.ignore)
    assert not set(agreed.ignore) & set(agreed.columns)


@pytest.mark.lengthy
@pytest.mark.usefixtures("one_thread")
def test_a_lender_with_few_loans_learns_more_together_than_alone():
    found = list(measure(1))
    rows = table([*found, *found], seeds=2)
    assert [(row["lender"], row["on"], row["of"]) for row in rows] == [
        (lender, on, metric)
        for lender in read_federation(EXAMPLE).roster
        for on in ("all", "own")
        for metric in ("auc", "accuracy")
    ]
    assert all(0 <= row[way] <= 1 for row in rows for way in WAYS)
    (few,) = (row for row in rows if (row["lender"], row["on"], row["of"]) == ("education", "all", "auc"))
    assert few["federated, no noise"] > few["alone"] + 0.05
