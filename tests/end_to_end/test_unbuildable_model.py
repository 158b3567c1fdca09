"""A member that cannot build the model where it trains is not ready, so the others pay for no round."""

import pytest

from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists
from tests.support.studies.parties import Parties

SITES = ("north", "south")
TASK = """
import os

import torch


def model():
    if os.path.exists("no-route"):
        raise OSError("could not reach the model hub")
    return torch.nn.Linear(4, 2)


def data(source, split):
    inputs = torch.randn(100, 4, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long()) if split == "train" else None
"""


@pytest.mark.lengthy
def test_a_site_is_ready_only_once_it_can_build_the_model(tmp_path, caplog):
    parties = Parties(tmp_path)
    parties.run("parent", "new draft --epsilon 4 --client north=100 --client south=100")
    (tmp_path / "parent/draft/task.py").write_text(TASK)
    parties.parent("invite draft/federation.toml --name cardio --yes")
    for site in SITES:
        parties.join(site, "--examples 100")
        (tmp_path / site / "tasks").mkdir(exist_ok=True)
        (tmp_path / site / "tasks/task.py").write_text(TASK)
    parties.parent("admit ../north/north.card.json ../south/south.card.json")
    parties.poll(*SITES)
    parties.parent("start draft/federation.toml --task draft/task.py --purpose Test --name net --yes")
    parties.poll(*SITES)
    parties.approve("net", *SITES)
    (tmp_path / "south/no-route").touch()

    parties.poll("north")
    output = parties.run("south", "client run client.toml --once", status=1)
    parties.poll("north")
    assert "because it cannot build the model" in output + caplog.text
    assert not exists(parties.store, str(keys.Model("cardio.net", 0)))

    (tmp_path / "south/no-route").unlink()
    parties.poll(*SITES)
    assert exists(parties.store, str(keys.Model("cardio.net", 0)))
