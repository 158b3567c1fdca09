"""Build and add up counts of many distinct values. Counter's own operators take a step in Python for each value."""

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Mapping


def count_rows[Value: Hashable](values: Collection[Value], rows: Collection[int]) -> Counter[Value]:
    """Return the rows with each value, in the order of first occurrence. A value may occur several times."""
    counts = Counter(dict(zip(values, rows, strict=True)))
    if len(counts) == len(values):
        return counts
    totals = dict.fromkeys(counts, 0)
    for value, value_rows in zip(values, rows, strict=True):
        totals[value] += value_rows
    return Counter(totals)


def pool_counts[Value: Hashable](parts: Iterable[Mapping[Value, int]]) -> Counter[Value]:
    """Return the sum of several counts, in the order of first occurrence."""
    pooled: dict[Value, int] = {}
    for part in parts:
        shared = {value: pooled[value] + part[value] for value in pooled.keys() & part.keys()}
        pooled.update(part)
        pooled.update(shared)
    return Counter(pooled)


def list_frequent[Value: Hashable](parts: Collection[Counter[Value]], least_rows: int) -> set[Value]:
    """Return the values that have at least `least_rows` in all counts together."""
    least_in_one = least_rows / len(parts)
    candidates = {value for part in parts for value, rows in part.items() if rows >= least_in_one}
    return {value for value in candidates if sum(part[value] for part in parts) >= least_rows}
