from functools import cache

import pytest

from fedbucket.local.simulator import Simulator
from tests.support.learners.table_studies import AWKWARD, run_study
from tests.support.seeded import seed_noise


@pytest.fixture(scope="session")
def trained(tmp_path_factory):
    """A function that runs a study once per model and target, and returns the run's folder."""

    @cache
    def run(model, target):
        with pytest.MonkeyPatch.context() as patch, seed_noise((model, target)):
            patch.setattr("fedbucket.local.run.Pool", Simulator)  # runs the clients in this process
            return run_study(tmp_path_factory.mktemp("study"), model, target)

    # The defaults are filled in outside the cache, so that trained() and trained("additive") share one run.
    return lambda model="additive", target="binary": run(model, target)


@pytest.fixture
def awkward(tmp_path):
    """A table with missing, unknown, unreadable and extreme cells."""
    (tmp_path / "awkward.csv").write_text(AWKWARD)
    return tmp_path / "awkward.csv"
