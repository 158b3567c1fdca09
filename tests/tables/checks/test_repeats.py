"""An identifier that repeats is found by its name or by its values, and a measurement is not."""

from hashlib import sha256

import numpy as np
import pytest

from fedbucket.tables.checks.repeats import find_repeats

RANDOM = np.random.default_rng(0)
ROWS = 1200
SORTED_PERSONS = np.arange(ROWS) // 4  # each row's person, with four adjacent rows per person
SHUFFLED_PERSONS = RANDOM.permutation(SORTED_PERSONS)  # the same persons, with their rows shuffled


def make_token(person):
    """Return a pseudonym of 16 hexadecimal digits."""
    unique_message = b"\0" * int(person)
    return sha256(unique_message).hexdigest()[:16]


IDENTIFIERS = {
    "id": SHUFFLED_PERSONS,
    "mother_id": SHUFFLED_PERSONS,
    "akte": SHUFFLED_PERSONS + 1000,  # German for a case file
    "who": SORTED_PERSONS + 1,
    "code": [f"K-{person}" for person in SHUFFLED_PERSONS],
    "token": [make_token(person) for person in SHUFFLED_PERSONS],
    "bsn": RANDOM.integers(10**8, 10**9, ROWS)[SHUFFLED_PERSONS],  # the Dutch citizen number, of nine digits
}
OTHER_COLUMNS = {
    "visit_id": np.arange(ROWS),  # an identifier, but it never repeats
    "site_id": SHUFFLED_PERSONS % 6,  # too few values to identify persons
    "age": np.sort(RANDOM.integers(18, 95, ROWS)),
    "born": RANDOM.integers(1930, 2005, ROWS),
    "grams": RANDOM.normal(3400, 500, ROWS).astype(int),
    "days": RANDOM.integers(1, 365, ROWS),
    "salary": RANDOM.integers(20, 200, ROWS) * 1000,
    "bmi": RANDOM.normal(26, 4, ROWS).round(1),
    "admitted": np.datetime64("2020-01-01") + SHUFFLED_PERSONS * np.timedelta64(1, "D"),
    "diagnosis": [f"{'ACEIJK'[person % 6]}{person % 97:02}" for person in SHUFFLED_PERSONS],
}


def write(folder, columns):
    header = list(columns)
    rows = [header, *zip(*columns.values(), strict=True)]
    lines = [",".join(map(str, row)) for row in rows]
    (folder / "rows.csv").write_text("\n".join(lines) + "\n")
    return folder / "rows.csv"


def test_only_identifiers_are_reported(tmp_path):
    rows_per_value = dict(find_repeats(write(tmp_path, IDENTIFIERS | OTHER_COLUMNS), person=None))
    assert rows_per_value == dict.fromkeys(IDENTIFIERS, 4)


@pytest.mark.parametrize(("person", "expected"), [("patient_id", {"family": 2}), ("family", {})])
def test_repeats_within_a_protected_person_do_not_count(tmp_path, person, expected):
    """With a person column, repeats count persons and not rows. A family has two patients, and a patient one family."""
    columns = {"patient_id": SORTED_PERSONS, "family": SORTED_PERSONS // 2, "visit_number": np.arange(ROWS) % 4 + 1}
    assert dict(find_repeats(write(tmp_path, columns), person)) == expected


@pytest.mark.parametrize("form", ["{number}", "{letter}{number}"])
def test_irregular_identifiers_are_found_in_any_order(tmp_path, form):
    # The name "walnut" gives no hint. Without the first 50 rows, some persons have fewer than four rows.
    cells = []
    for person in SHUFFLED_PERSONS[50:]:
        letter = "XYZ"[person % 3]
        cells.append(form.format(letter=letter, number=3 * person))
    file = write(tmp_path, {"walnut": cells, "weight": OTHER_COLUMNS["bmi"][50:]})
    assert dict(find_repeats(file, person=None)) == {"walnut": 4}


def test_fixed_attribute_marks_an_identifier(tmp_path):
    """Rows with the same "walnut" agree in sex, as a person's rows do. Age fixes the decade, but is no identifier."""
    random = np.random.default_rng(1)
    persons = random.integers(1, 400, ROWS)
    ages = random.integers(18, 95, ROWS)
    sex_by_person = random.integers(0, 2, 400)
    columns = {"walnut": persons, "sex": sex_by_person[persons], "age": ages, "decade": ages // 10}
    repeats = find_repeats(write(tmp_path, columns | {"months": 12 * ages}), person=None, agreed=["sex"])
    assert [repeat.column for repeat in repeats] == ["walnut"]


def test_a_measurement_from_a_coarser_unit_is_no_identifier(tmp_path):
    ounces = np.random.default_rng(1).normal(105, 30, 150).round()
    grams = (28.35 * ounces).astype(int)  # these integers repeat and have wide gaps, as identifiers may
    assert find_repeats(write(tmp_path, {"grams": grams, "ounces": ounces}), person=None) == []
