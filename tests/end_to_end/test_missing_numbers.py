"""A private result warns if many rows lack a number, and names unread labels as a possible cause."""

import numpy as np
import pytest

from fedbucket.learners.results.flow import warn_of_left_out_rows
from fedbucket.learners.results.intervals import estimate_from_sd
from fedbucket.table_models.additive.evaluation import list_notices
from tests.support.data.site_tables import draft_study, join_notices, write_columns
from tests.support.learners.drafted_fits import run_draft
from tests.support.studies.member_folders import read_json, run

pytestmark = pytest.mark.lengthy
CAUSE = "unread labels"


def simulate(seed, missing_pain, rows=3000):
    generator = np.random.default_rng(seed)

    def without(share, values):
        return np.where(generator.random(rows) < share, None, values)

    return {
        "pain": without(missing_pain, generator.integers(0, 31, rows)),
        "age": without(0.04, generator.integers(20, 90, rows)),
        "ward": without(0.3, generator.choice(["a", "b"], rows)),
        "ill": generator.integers(0, 2, rows),
    }


def list_table_warnings(missing_by_site, new_options=(), options=()):
    files = [write_columns(f"site{seed}.csv", simulate(seed, share)) for seed, share in enumerate(missing_by_site)]
    assert run("new", "study", "--from", *files, "--target", "ill", *new_options).exit_code == 0
    notices = read_json("statistics", "study/federation.toml", *options)["notices"]
    return [notice["sentence"] for notice in notices if CAUSE in str(notice)]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_private_table_names_only_the_number_that_many_lack():
    (warning,) = list_table_warnings([0.15, 0.15])
    assert "pain (about 1" in warning
    assert "age" not in warning
    assert "ward" not in warning


def test_table_by_site_names_the_site_that_the_total_hides():
    (warning,) = list_table_warnings([0.0, 0.0, 0.22], options=["--per-site", "--epsilon", 4])
    assert "pain at site2 (about 2" in warning
    assert "site0" not in warning


def test_exact_table_needs_no_warning():
    assert list_table_warnings([0.3], new_options=["--no-privacy"]) == []


@pytest.mark.parametrize("is_private", [True, False])
def test_private_prediction_model_names_the_number(tmp_path, is_private):
    settings = draft_study(tmp_path, [simulate(0, 0.3)], target="ill", is_private=is_private).settings
    notices = [notice for notice in list_notices(settings.table, run_draft(settings, tmp_path)) if CAUSE in str(notice)]
    assert ("'pain' (about" in join_notices(notices)) == is_private
    assert "'age'" not in join_notices(notices)
    assert "'ward'" not in join_notices(notices)


@pytest.mark.parametrize(
    ("is_private", "columns", "names_labels"),
    [(True, ["pain", "ward"], True), (True, ["ward"], False), (False, ["pain"], False)],
)
def test_left_out_rows_name_labels_if_a_private_study_lacks_a_number(tmp_path, is_private, columns, names_labels):
    settings = draft_study(tmp_path, [simulate(0, 0.3, rows=300)], target="ill", is_private=is_private).settings
    counts = {"incomplete": estimate_from_sd(300, 5).model_dump(), "used": estimate_from_sd(700, 5).model_dump()}
    (notice,) = warn_of_left_out_rows(settings, {"row_flow": {"counts": counts, "columns": {"incomplete": columns}}})
    assert (CAUSE in str(notice)) == names_labels


def test_private_regression_names_labels_in_its_result():
    write_columns("a.csv", simulate(0, 0.3))
    assert run("new", "study", "--from", "a.csv", "--model", "glm", "--target", "ill", "--input", "pain").exit_code == 0
    output = run("run", "study/federation.toml", "--simulate").output
    (warning,) = (line for line in output.splitlines() if "rows were left out" in line)
    assert CAUSE in warning
