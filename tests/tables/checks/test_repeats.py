"""An identifier that repeats is found by its name or by its values, and a measurement is not."""

from hashlib import sha256

import numpy as np
import pytest

from fedbucket.tables.checks.repeats import find_repeats

RANDOM = np.random.default_rng(0)
ROWS = 1200
GROUPED = np.arange(ROWS) // 4  # each row's person, with four adjacent rows per person
OWNERS = RANDOM.permutation(GROUPED)  # the same persons, with their rows shuffled
IDENTIFIERS = {
    "id": OWNERS,
    "mother_id": OWNERS,
    "akte": OWNERS + 1000,  # German for a case file
    "who": GROUPED + 1,
    "code": [f"K-{owner}" for owner in OWNERS],
    "token": [sha256(bytes(int(owner))).hexdigest()[:16] for owner in OWNERS],
    "bsn": RANDOM.integers(10**8, 10**9, ROWS)[OWNERS],  # the Dutch citizen number, of nine digits
}
OTHERS = {
    "visit_id": np.arange(ROWS),
    "site_id": OWNERS % 6,
    "age": np.sort(RANDOM.integers(18, 95, ROWS)),
    "born": RANDOM.integers(1930, 2005, ROWS),
    "grams": RANDOM.normal(3400, 500, ROWS).astype(int),
    "days": RANDOM.integers(1, 365, ROWS),
    "salary": RANDOM.integers(20, 200, ROWS) * 1000,
    "bmi": RANDOM.normal(26, 4, ROWS).round(1),
    "admitted": np.datetime64("2020-01-01") + OWNERS,
    "diagnosis": [f"{'ACEIJK'[owner % 6]}{owner % 97:02}" for owner in OWNERS],
}


def write(folder, columns):
    header = list(columns)
    lines = [header, *zip(*columns.values(), strict=True)]
    (folder / "rows.csv").write_text("".join(",".join(map(str, line)) + "\n" for line in lines))
    return folder / "rows.csv"


def test_only_identifiers_are_reported(tmp_path):
    rows_per_value = dict(find_repeats(write(tmp_path, IDENTIFIERS | OTHERS), person=None))
    assert rows_per_value == dict.fromkeys(IDENTIFIERS, 4)


@pytest.mark.parametrize(("person", "expected"), [("patient_id", {"family": 2}), ("family", {})])
def test_repeats_within_a_protected_person_do_not_count(tmp_path, person, expected):
    columns = {"patient_id": GROUPED, "family": GROUPED // 2, "visit_number": np.arange(ROWS) % 4 + 1}
    assert dict(find_repeats(write(tmp_path, columns), person)) == expected


@pytest.mark.parametrize("form", ["{number}", "{letter}{number}"])
def test_irregular_identifiers_are_found_in_any_order(tmp_path, form):
    # The name "walnut" gives no hint. Without the first 50 rows, some persons have fewer than four rows.
    cells = [form.format(letter="XYZ"[owner % 3], number=3 * owner) for owner in OWNERS[50:]]
    assert dict(find_repeats(write(tmp_path, {"walnut": cells, "weight": OTHERS["bmi"][50:]}), person=None)) == {
        "walnut": 4
    }


def test_fixed_attribute_marks_an_identifier(tmp_path):
    """Rows with the same "walnut" agree in sex, as a person's rows do. Age fixes the decade, but is no identifier."""
    random = np.random.default_rng(1)
    owners = random.integers(1, 400, ROWS)
    ages = random.integers(18, 95, ROWS)
    columns = {"walnut": owners, "sex": random.integers(0, 2, 400)[owners], "age": ages, "decade": ages // 10}
    repeats = find_repeats(write(tmp_path, columns | {"months": 12 * ages}), person=None, agreed=["sex"])
    assert [repeat.column for repeat in repeats] == ["walnut"]


def test_a_measurement_from_a_coarser_unit_is_no_identifier(tmp_path):
    ounces = np.random.default_rng(1).normal(105, 30, 150).round()
    grams = (28.35 * ounces).astype(int)  # these integers repeat and have wide gaps, as identifiers may
    assert find_repeats(write(tmp_path, {"grams": grams, "ounces": ounces}), person=None) == []
