"""A column of Stata's default type, `float`, is read as the decimals that were entered."""

import json

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from fedbucket.tables.formats.sources import read_raw
from tests.support.studies.parties import Parties

WIDENED = "99.9000015258789"


def read(source, name):
    return [cell for block in read_raw(source, [name]) for cell in block.columns[name].texts()]


def write(path, values, **others):
    pd.DataFrame({"x": np.array(values, np.float32), **others}).to_stata(path, write_index=False, version=118)
    return path


def test_fractions_are_read_as_in_parquet(tmp_path):
    rng = np.random.default_rng(0)
    values = np.float32([99.9, 0.7, 1e-7, *rng.normal(size=500) * 10.0 ** rng.integers(-9, 6, 500)])
    pd.DataFrame({"x": values}).to_parquet(tmp_path / "rows.parquet")
    numbers = list(map(float, read(write(tmp_path / "rows.dta", values), "x")))
    assert numbers[:3] == [99.9, 0.7, 1e-7]
    assert numbers == list(map(float, read(tmp_path / "rows.parquet", "x")))


def test_whole_numbers_stay_exact(tmp_path):
    path = write(tmp_path / "rows.dta", [2**24 + 2, 123456792, 2**31, None])
    assert read(path, "x") == ["16777218", "123456792", "2147483648", ""]


def test_the_stored_type_decides(tmp_path):
    path = write(tmp_path / "rows.dta", [99.9], wide=[float(WIDENED)])
    assert read(path, "x") == ["99.9"]
    assert read(path, "wide") == [WIDENED]


def test_labels_and_dates_of_floats_are_kept(tmp_path):
    path = tmp_path / "rows.dta"
    frame = pd.DataFrame({"x": np.float32([1, 0.7]), "day": np.float32([0, 1e15])})
    frame.to_stata(path, write_index=False, value_labels={"x": {1: "one"}})
    head, _, tail = path.read_bytes().rpartition(b"%9.0g")
    path.write_bytes(head + b"%td\0\0" + tail)  # the second date needs the loader for invalid dates
    (block,) = read_raw(path, ["x", "day"])
    assert block.columns["x"].texts() == ["one", "0.7"]
    assert block.columns["day"].texts() == ["1960-01-01", "invalid date"]


@pytest.mark.parametrize("kind", ["object", "category"])
def test_a_badly_encoded_text_changes_no_float(tmp_path, kind):
    path = write(tmp_path / "rows.dta", [99.9], name=pd.Series(["XXXX"], dtype=kind))
    path.write_bytes(path.read_bytes().replace(b"XXXX", b"X\x81\xffX"))
    with pytest.raises((UnicodeError, pyreadstat.ReadstatError)):
        pyreadstat.read_dta(str(path))
    (block,) = read_raw(path, ["x", "name"])
    assert block.columns["x"].texts() == ["99.9"]


@pytest.mark.lengthy
def test_commands_read_floats_like_a_csv_file(tmp_path):
    parties = Parties(tmp_path)
    folder = tmp_path / "parent"
    for site, rows in {"a": np.arange(120), "b": np.arange(150)}.items():
        write(folder / f"{site}.dta", np.where(rows % 2, 0.2, 0.3), died=rows % 5 % 2)
    (folder / "new.csv").write_text("x\n0.2\n0.3\n")
    write(folder / "new.dta", [0.2, 0.3])
    parties.run("parent", "new s --from a.dta b.dta --target died --category x --model additive --no-privacy")
    assert '["0.2", "0.3"]' in (folder / "s/federation.toml").read_text()
    report = json.loads(parties.run("parent", "check s/clients/a.toml --json"))
    assert report["columns"]["x"]["outside"] == 0
    parties.run("parent", "run s/federation.toml --out run")
    parties.run("parent", "predict run new.csv --out from-csv.csv")
    parties.run("parent", "predict run new.dta --out from-stata.csv")
    assert (folder / "from-stata.csv").read_text() == (folder / "from-csv.csv").read_text()
