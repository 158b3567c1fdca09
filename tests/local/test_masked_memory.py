"""A masked simulation keeps neither the unmasking requests of closed rounds, nor more shares than its limit allows."""

import pytest

from examples.masked import mask
from fedbucket.local.run import run_federation
from fedbucket.protocol import keys
from tests.support.ui.command_line import ROUNDS, model_of, new_federation

pytestmark = pytest.mark.lengthy


@pytest.fixture
def settings(tmp_path):
    path = new_federation(tmp_path)
    (path.parent / "local.toml").write_text("baselines = false\n")
    mask(path, colluding=0)
    return path


def list_rounds(run, kind):
    parsed = (keys.parse(info.key) for info in run.parent.list("clinic/"))
    return {key.round for key in parsed if isinstance(key, kind)}


def test_only_a_simulation_drops_its_requests(settings, tmp_path):
    simulated, _ = run_federation(settings, tmp_path / "simulated", simulate=True)
    lasting, _ = run_federation(settings, tmp_path / "lasting")
    assert list_rounds(simulated, keys.UnmaskRequest) == set()
    assert list_rounds(simulated, keys.UnmaskAnswer) == set(range(ROUNDS))  # the report needs their times
    assert list_rounds(lasting, keys.UnmaskRequest) == set(range(ROUNDS))
    assert model_of(tmp_path / "simulated") == model_of(tmp_path / "lasting")


def test_limit_counts_the_shares_in_an_update(settings, tmp_path, monkeypatch):
    monkeypatch.setattr("fedbucket.local.disk_limit.count_share_bytes", lambda _: 2**26)  # as with 1,000 sites
    simulated, _ = run_federation(settings, tmp_path / "simulated", simulate=True)
    assert list_rounds(simulated, keys.Answer) == {ROUNDS - 1}
