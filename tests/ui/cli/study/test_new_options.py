"""The options of `new` that all table models share: ε, no privacy, and column names in upper or lower case."""

import numpy as np
import pytest

from fedbucket.reports.runs.folder import read_folder
from tests.support.studies.member_folders import run, text


@pytest.fixture
def propose(tmp_path):
    random = np.random.default_rng(0)
    for site in "ab":
        rows = []
        for number in range(200):
            patient = f"p{site}{number // 2}"  # two rows per patient
            age = random.uniform(20, 90)
            sex = "FM"[number // 2 % 2]
            follow_up = random.uniform(1, 9)
            died = random.integers(2)
            rows.append(f"{patient},{age:.1f},{sex},{follow_up:.2f},{died}")
        (tmp_path / f"{site}.csv").write_text("\n".join(["Patient ID,Age,Sex,Follow Up,Died", *rows]))

    def propose(*options):
        result = run("new", tmp_path / "study", *options, "--from", tmp_path / "a.csv", tmp_path / "b.csv")
        assert result.exit_code == 0, result.output
        return read_folder(tmp_path / "study/federation.toml")  # it checks that every client agrees

    return propose


MODELS = [("--model", name) for name in ("additive", "logistic", "mlp", "glm")]
MODELS.append(("--time", "Follow Up", "--event", "Died"))


@pytest.mark.lengthy
@pytest.mark.parametrize("model", MODELS)
def test_epsilon_sets_the_guarantee_and_a_budget_that_covers_it(propose, model):
    folder = propose(*model, "--epsilon", 8)
    assert folder.settings.guarantee.epsilon == 8
    assert {client.budget.epsilon for client in folder.clients.values()} == {9}  # with ε = 1 extra for statistics


@pytest.mark.lengthy
@pytest.mark.parametrize("model", MODELS)
def test_no_privacy_writes_settings_that_the_clients_agree_to(propose, model):
    folder = propose(*model, "--no-privacy")
    assert folder.settings.guarantee is None
    assert [client.budget for client in folder.clients.values()] == [None, None]


@pytest.mark.parametrize("options", [("--epsilon", 0), ("--epsilon", "nan"), ("--epsilon", 2, "--no-privacy")])
def test_an_impossible_epsilon_is_a_usage_error(tmp_path, options):
    result = run("new", tmp_path / "study", *options, "--from", __file__)  # any existing file will do
    assert result.exit_code == 2
    assert "--epsilon" in text(result)


def test_columns_are_matched_as_the_reader_matches_headers(propose):
    table = propose("--target", "DIED", "--person", "patient_id", "--include", "age >= 30").settings.table
    assert table.target == "Died"
    assert table.person == "Patient ID"
    assert list(table.include) == ["Age"]


def test_the_terms_of_a_regression_are_matched_too(propose):
    survival = ("--time", "follow_up", "--event", "died=1", "--group", "SEX", "--reference", "sex=M")
    terms = ("--input", "log(age)", "--input", "sex", "--interaction", "log(AGE):sex")
    table = propose(*survival, *terms).settings.table
    assert table.survival.time == "Follow Up"
    assert table.survival.group == "Sex"
    assert table.columns["Sex"].reference == "M"
    assert table.survival.interactions == (("log(Age)", "Sex"),)
