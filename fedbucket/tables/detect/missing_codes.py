"""Recognise numbers that probably stand for a missing value, such as 9999999 or −9.

A *code* has a usual form, and does not fit the column's *ordinary* values: it is far from them, much more frequent than
its neighbours, or negative where they are not.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from heapq import nsmallest

import numpy as np

from fedbucket.tables.detect.counting import pool_counts
from fedbucket.tables.formats.raw import RawColumn

_MAX_DIGITS = 15
_MIN_ORDINARY_VALUES = 10  # with fewer distinct values, a column is a short scale, whose range says less
_MIN_HEAP_ROWS = 5
_HEAP_FACTOR = 5  # a heap has this many times the rows of any neighbour
_NEIGHBOURS = 10
_MIN_INNER_CODE = 999  # a smaller number among the ordinary values is taken for one of them
_MAX_PRICE_SHARE = 0.2  # if more of the values end in 9, they are probably prices
_MAX_SCALE_POINT = 5  # on a scale that ends here, 9 is a code
_MAX_NEGATIVE_CODES = 6
_MAX_SMALL_CODE = 9
_COARSE_STEP = 20  # values that lie this far apart on average rarely hit a code by chance
_POINT_FACTOR = 1.3  # a code whose rows are within this factor of its neighbour's may be a point of the same scale
_NINES = [sign * (10**digits - 1) for sign in (1, -1) for digits in range(3, _MAX_DIGITS + 1)]
_NINES_AS_TEXT = frozenset(f"{number}{decimals}" for number in _NINES for decimals in ("", ".0", ".00"))


def _list_long_codes() -> frozenset[float]:
    codes = set()
    for digits in range(2, _MAX_DIGITS + 1):
        nines = 10**digits - 1
        codes |= {float(digit * digits) for digit in "6789"}
        codes |= {nines - 1.0, nines - 2.0, nines - 3.0, float(f"{nines}.9"), float(f"{nines}.99")}
    return frozenset(codes | {-code for code in codes})


LONG_CODES = _list_long_codes()
"""Numbers such as 88, 997, 999.9 and −9999."""
USUAL_CODES = LONG_CODES | {-float(digit) for digit in range(1, _MAX_SMALL_CODE + 1)}


def find_missing_codes(numbers: Mapping[float, int]) -> list[float]:
    """Return the probable codes in ascending order, given the number of rows with each value."""
    usual = numbers.keys() & USUAL_CODES
    ordinary = dict(numbers)
    for value in usual:
        del ordinary[value]
    if len(ordinary) < 2:
        return []
    codes = set(_find_negative_codes(numbers))
    for value in usual:
        if _is_far(value, numbers[value], ordinary) or _is_heap(value, numbers[value], ordinary):
            codes.add(value)
    if _has_nine_beyond_scale(ordinary):
        codes.add(9.0)
    return sorted(codes)


def confirm_missing_codes(by_file: Sequence[Counter[float]]) -> list[list[float]]:
    """Return each file's codes, judged with the other files' values, given each file's rows with each value.

    A small file alone can miss a code, or take a value in its tail for one.
    """
    pooled = pool_counts(by_file)
    codes_by_file = [find_missing_codes(numbers) for numbers in by_file]
    pooled_codes = set(find_missing_codes(pooled))
    candidates = pooled_codes.union(*codes_by_file)
    others = pooled.keys() - candidates
    if not others:
        return [[] for _ in by_file]
    outlying = {code for code in candidates if not min(others) < code < max(others)}
    everywhere = {code for code in pooled_codes | outlying if not _continues_scale(code, pooled)}

    confirmed = []
    for numbers, own_codes in zip(by_file, codes_by_file, strict=True):
        # One site may write 99 for an unknown age, although another has patients of 100.
        heaps = {code for code in own_codes if _is_all_nines(code) and numbers[code] >= _MIN_HEAP_ROWS}
        confirmed.append(sorted((everywhere | heaps) & numbers.keys()))
    return confirmed


def _continues_scale(code: float, numbers: Counter[float]) -> bool:
    """Return whether −1 is about as frequent as 0 on a short scale, whose lowest point it may therefore be."""
    is_short_scale = len(numbers) <= _MIN_ORDINARY_VALUES + 1
    return code == -1 and is_short_scale and numbers[0] / _POINT_FACTOR < numbers[code] < numbers[0] * _POINT_FACTOR


def _is_all_nines(value: float) -> bool:
    return set(f"{abs(value):.15g}") <= set("9.")


def _is_far(value: float, rows: int, ordinary: Mapping[float, int]) -> bool:
    if value not in LONG_CODES:
        return False
    low = min(ordinary)
    high = max(ordinary)
    distance = max(low - value, value - high)
    is_likely = len(ordinary) >= _MIN_ORDINARY_VALUES and (_is_all_nines(value) or rows > 1)
    widths = 0.5 if is_likely else 3.0
    return distance > widths * (high - low)


def _is_heap(value: float, rows: int, ordinary: Mapping[float, int]) -> bool:
    """Return whether a run of nines is far more frequent than the values around it."""
    if rows < _MIN_HEAP_ROWS or len(ordinary) < _MIN_ORDINARY_VALUES or not f"{abs(value):.15g}".startswith("99"):
        return False
    if abs(value) < _MIN_INNER_CODE and value <= max(ordinary):
        return False
    if np.mean([int(other) % 10 == 9 for other in ordinary]) > _MAX_PRICE_SHARE:
        return False
    neighbours = nsmallest(_NEIGHBOURS, ordinary, key=lambda other: abs(other - value))
    return rows >= _HEAP_FACTOR * max(ordinary[other] for other in neighbours)


def _has_nine_beyond_scale(ordinary: Mapping[float, int]) -> bool:
    if ordinary.get(9.0, 0) < _MIN_HEAP_ROWS:
        return False
    points = ordinary.keys() - {9.0}
    return len(points) > 1 and points <= set(range(_MAX_SCALE_POINT + 1))


def _find_negative_codes(numbers: Mapping[float, int]) -> list[float]:
    """Return the negative values, if they are a few usual or repeated codes that do not continue the other values."""
    negatives = sorted([value for value in numbers if value < 0])
    if not 0 < len(negatives) <= _MAX_NEGATIVE_CODES or len(numbers) - len(negatives) < 2:
        return []
    others = {value: rows for value, rows in numbers.items() if value >= 0}
    unusual = set(negatives) - USUAL_CODES
    if any(value % 1 or numbers[value] < _MIN_HEAP_ROWS for value in unusual):
        return []
    nearest = negatives[-1]
    lowest, second, *_ = sorted(others)
    has_gap = lowest - nearest > 3 * (second - lowest)
    is_mirrored = -nearest in others and max(others) <= -2 * negatives[0] and negatives[0] not in LONG_CODES
    if is_mirrored and not has_gap:
        return []  # a scale around 0, such as −2 to 2
    is_coarse = max(others) - lowest > _COARSE_STEP * len(others)
    is_heaped = max(numbers[value] for value in negatives) >= max(_MIN_HEAP_ROWS, 2 * others[lowest])
    return (
        negatives
        if has_gap or (is_coarse and not unusual) or _starts_abruptly(others, numbers[nearest]) or is_heaped
        else []
    )


def _starts_abruptly(others: Mapping[float, int], negative_rows: int) -> bool:
    """Return whether the values start at once, like a count or a scale. Values that really cross 0 fade out there."""
    first_rows = others[min(others)]
    most_rows = max(others.values())
    if first_rows < max(_MIN_HEAP_ROWS, most_rows / 2):
        return False
    is_short_scale = len(others) <= _MIN_ORDINARY_VALUES + 1
    return is_short_scale or first_rows == most_rows or _HEAP_FACTOR * negative_rows < first_rows


def list_runs_of_nines(cells: RawColumn) -> list[str]:
    """Return the texts such as "9999" and "-999" that occur among the cells, without parsing cell by cell."""
    values, unparsed_rows = cells.plain_numbers(",")
    found = {f"{value:.0f}" for value in np.unique(values[np.isin(values, _NINES)])}
    if len(unparsed_rows) == len(cells):
        found |= _NINES_AS_TEXT.intersection(cells.texts())
    return sorted(found)
