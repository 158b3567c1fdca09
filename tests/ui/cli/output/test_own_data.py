"""`predict` only warns if a site's own training file lies outside the model's range."""

import shutil
from contextlib import chdir

import numpy as np
import pytest

from tests.support.data.site_tables import write_columns
from tests.support.studies.member_folders import run, text

pytestmark = pytest.mark.lengthy
CLIENT = "study/clients/west.toml"
REFUSAL = "probably another unit"


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A private model whose learned range misses the heavy patients of the small site "west"."""
    folder = tmp_path_factory.mktemp("own-data")
    generator = np.random.default_rng(1)
    for site, rows, mean in (("north", 1400, 3000), ("west", 21, 60_000)):
        columns = {"weight": generator.normal(mean, 300, rows).round(), "ill": generator.binomial(1, 0.3, rows)}
        write_columns(folder / f"{site}.csv", columns)
    with chdir(folder):
        options = ["--target", "ill", "--epsilon", 1, "--same-unit", "weight"]
        assert run("new", "study", "--from", "north.csv", "west.csv", *options).exit_code == 0
        assert (
            run("run", "study/federation.toml", "--simulate", "--no-baselines", "--rounds", 2, "--out", "run").exit_code
            == 0
        )
    return folder


@pytest.fixture(autouse=True)
def in_folder(trained, monkeypatch):
    monkeypatch.chdir(trained)


def test_own_file_is_scored_with_a_warning():
    result = run("predict", "run", "west.csv", "--client", CLIENT)
    assert result.exit_code == 0
    assert len(result.stdout.splitlines()) == 1 + 21
    assert "warning: 'weight': 21 of 21 values outside the learned range" in text(result)


def test_another_file_is_still_refused(tmp_path):
    shutil.copy("west.csv", tmp_path / "west.csv")
    result = run("predict", "run", tmp_path / "west.csv", "--client", CLIENT)
    assert result.exit_code == 1
    assert REFUSAL in text(result)


@pytest.mark.parametrize("options", [(), ("--client", "study/clients/north.toml")])
def test_the_file_is_refused_without_its_own_client(options):
    assert REFUSAL in text(run("predict", "run", "west.csv", *options))


def test_own_file_is_refused_if_its_declaration_is_not_applied(monkeypatch):
    monkeypatch.setattr("fedbucket.ui.cli.output.predict.list_unapplied", lambda *_: ["[file] is not applied"])
    assert REFUSAL in text(run("predict", "run", "west.csv", "--client", CLIENT))
