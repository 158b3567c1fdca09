"""`fedbucket new --from all.csv` with `--site-column` or `--sites`.

The fixture `frame` has 900 patients, with the columns age, treated, died and hospital. The hospitals are São Paulo,
St. Mary's and Zürich.
"""

from pathlib import Path

import dp_accounting
import numpy as np
import pandas as pd
import pyreadstat
import pytest

import fedbucket
from fedbucket.protocol.settings import read_federation
from fedbucket.reports.runs.site_notices import combine_epsilon
from tests.support.studies.member_folders import run


def new(frame, *flags, **csv_options):
    frame.to_csv("all.csv", index=False, **csv_options)
    result = run("new", "s", "--from", "all.csv", *flags)
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def read_sites():
    return {path.stem: pd.read_csv(path) for path in Path("s/data").glob("*.csv")}


def test_site_column_splits_rows_and_is_not_an_input(frame):
    sizes = sorted(frame.hospital.value_counts())
    frame.loc[::2, "hospital"] = frame.hospital.str.upper() + " "  # another spelling of the same sites
    frame["city"] = frame.hospital.str[:2].str.lower()  # one value per site
    assert "only names the site" in new(frame, "--site-column", "Hospital")
    assert sorted(read_sites()) == ["sao-paulo", "st-mary-s", "zurich"]
    assert sorted(map(len, read_sites().values())) == sizes
    table = read_federation(Path("s/federation.toml")).table
    assert table.target == "died"
    assert sorted(table.inputs) == ["age", "treated"]


def test_a_site_column_that_an_option_names_is_kept(frame):
    new(frame, "--site-column", "hospital", "--model", "glm", "--target", "died", "--input", "hospital")
    assert list(read_federation(Path("s/federation.toml")).table.inputs) == ["hospital"]


@pytest.mark.lengthy
def test_european_file_with_missing_and_tiny_sites(frame):
    frame.loc[:6, "hospital"] = None
    frame.loc[7:9, "hospital"] = "Tiny"
    flags = ["--site-column", "hospital", "--model", "glm", "--target", "died", "--no-privacy"]
    printed = new(frame, *flags, sep=";", decimal=",", encoding="cp1252")
    assert "lack of a site: seven rows" in printed
    assert "tiny (3)" in printed
    result = fedbucket.run("s", simulate=True).result
    assert "lack of a site: seven rows" in " ".join(repr(result).split())
    with pytest.warns(fedbucket.StudyWarning):
        from_frame = fedbucket.new(frame, site="hospital", model="glm", target="died", privacy=False).run().result
    expected = list(from_frame.estimates.frame().estimate)
    assert list(result.estimates.frame().estimate) == pytest.approx(expected, nan_ok=True)


def test_random_sites_keep_persons_together(frame):
    frame["patient_id"] = np.arange(900) % 300
    # No warning says that some persons occur at several sites.
    assert "occur at" not in new(frame, "--sites", "5", "--target", "died", "--person", "patient_id")
    sites = read_sites().values()
    assert [len(rows) for rows in sites] == [180] * 5
    assert [rows.patient_id.nunique() for rows in sites] == [60] * 5


def test_persons_at_several_sites_get_their_combined_epsilon(frame):
    frame["patient_id"] = frame.groupby("hospital").cumcount()  # all three hospitals number their patients from 0
    default_epsilon = 4
    site_count = 3
    combined = combine_epsilon(default_epsilon, 1e-5, site_count, is_masked=True)
    expected = f"ε = {combined:.3g}"[:-1]  # ignore how the last digit is rounded
    assert expected in new(frame, "--site-column", "hospital", "--target", "died")
    with pytest.warns(fedbucket.StudyWarning, match=f"up to 3 sites.*{expected}"):
        fedbucket.new(dict(list(frame.groupby("hospital"))), target="died")


@pytest.mark.parametrize(("is_masked", "sensitivity"), [(False, 2), (True, 4)])
def test_the_combined_epsilon_is_that_of_the_gaussian_mechanism(is_masked, sensitivity):
    """A person at four sites has √4 times the sensitivity in four separate sums, and 4 times in one masked total."""
    epsilon = 2
    delta = 1e-5
    sites = 4
    sigma = dp_accounting.get_sigma_gaussian(epsilon, delta)
    expected = dp_accounting.get_epsilon_gaussian(sigma / sensitivity, delta)
    assert combine_epsilon(epsilon, delta, sites, is_masked) == pytest.approx(expected, rel=1e-6)


def test_one_file_alone_gets_a_hint(frame):
    assert "--site-column" in new(frame, "--target", "died")


def test_several_files_cannot_be_divided(frame):
    frame.to_csv("a.csv")
    assert "one table" in run("new", "s", "--from", "a.csv", "a.csv", "--sites", "3").output
    assert not Path("s").exists()


def test_generated_site_ids_avoid_other_sites_names(frame):
    frame["hospital"] = ["A+", "A-", "Site 1"] * 300
    assert "'A+' and 'A-' count as different sites" in new(frame, "--site-column", "hospital", "--target", "died")
    names = {site: rows.hospital[0] for site, rows in read_sites().items()}
    # "A+" and "A-" are numbered by position. "Site 1" has taken site-1, so "A+" gets 1 plus the number of sites.
    assert names == {"site-1": "Site 1", "site-2": "A-", "site-4": "A+"}


@pytest.mark.parametrize("codes", [["1.1", "1.2", "1.10"], ["1,1", "1,2", "1,10"]])
def test_site_codes_that_are_equal_as_numbers_are_not_merged(frame, codes):
    frame.assign(hospital=codes * 300).to_csv("all.csv", index=False)
    assert "same number" in " ".join(run("new", "s", "--from", "all.csv", "--site-column", "hospital").output.split())


def test_long_texts_survive_the_split(frame):
    frame["note"] = "word " * 250 + "end"
    new(frame, "--site-column", "hospital", "--target", "died")
    rejoined = pd.concat(read_sites().values())
    assert set(rejoined.note) == set(frame.note)


def test_a_scale_with_labelled_ends_keeps_its_order(frame):
    frame["pain"] = 1.0 + np.arange(len(frame)) % 5
    pyreadstat.write_sav(frame, "all.sav", variable_value_labels={"pain": {1: "slight", 5: "extreme"}})
    assert run("new", "s", "--from", "all.sav", "--site-column", "hospital", "--target", "died").exit_code == 0
    levels = read_federation(Path("s/federation.toml")).table.columns["pain"].levels
    assert levels == ("slight", "2", "3", "4", "extreme")


def test_a_number_with_a_labelled_code_stays_a_number(frame):
    frame["age"] = 20.0 + np.arange(len(frame)) % 25
    pyreadstat.write_sav(frame, "all.sav", variable_value_labels={"age": {999: "unknown"}})
    assert run("new", "s", "--from", "all.sav", "--site-column", "hospital", "--target", "died").exit_code == 0
    assert read_federation(Path("s/federation.toml")).table.columns["age"].kind == "numeric"


def test_levels_keep_their_order_beside_an_unlabelled_code(frame):
    frame["dose"] = 1.0 + np.arange(len(frame)) % 4
    pyreadstat.write_sav(frame, "all.sav", variable_value_labels={"dose": {1: "low", 2: "medium", 3: "high"}})
    assert run("new", "s", "--from", "all.sav", "--site-column", "hospital", "--target", "died").exit_code == 0
    assert read_federation(Path("s/federation.toml")).table.columns["dose"].levels == ("low", "medium", "high", "4")
