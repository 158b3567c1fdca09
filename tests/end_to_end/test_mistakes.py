"""One site has prepared its data differently: in a script, in a consortium's task and in a rehearsal."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.api.simulation.pytorch import arrange_rehearsal, compare_sites
from fedbucket.deployment.self_hosted.deletion import plan_client_deletion
from fedbucket.protocol import keys
from tests.support.federations.connected import EXAMPLES, Federation, run_successfully
from tests.support.studies.member_folders import TABLE, MemberFolders, read_json


def draw(rows, classes=3):
    labels = torch.arange(rows) % classes
    return 3 * torch.eye(3)[labels] + torch.randn(rows, 3, generator=torch.Generator().manual_seed(rows)), labels


def draw_sites(mistake, classes=3):
    sites = {site: draw(rows, classes) for site, rows in EXAMPLES.items()}
    return sites | {"west": mistake(*sites["west"])}


def in_other_units(inputs, labels):
    return inputs * torch.tensor([1, 255, 1]), labels


def shift(inputs, labels):
    return inputs, labels.roll(1)


@pytest.mark.lengthy
def test_a_script_that_restarts_is_warned_once_and_only_at_its_site(tmp_path, caplog):
    torch.manual_seed(0)
    model = nn.Linear(3, 3)
    fedbucket.new_from_model(tmp_path / "loop", model, EXAMPLES, epsilon=None, local_epochs=2, rounds=6)
    federation = Federation(tmp_path)
    sites = draw_sites(shift)
    for _ in range(6):
        federation.answer_round(lambda site, round_: round_.train(model, sites[site]))
    (message,) = [message for message in caplog.messages if "renumbering" in message]
    assert "west" in message
    assert "renumbering" in run_successfully("status", federation.file("west"))
    assert read_json("status", federation.file("north"))["own_notices"] == []
    shared = [info.key.encode() + federation.bucket.read(info.key) for info in federation.bucket.list("")]
    assert not any(b"renumbering" in content or b"comparisons" in content for content in shared)

    caplog.clear()
    west = federation.connect("west")
    west.evaluate(model, sites["west"])
    assert "renumbering" in caplog.text
    assert str(keys.Comparison("loop", 0)) in [info.key for info in plan_client_deletion(west.state, "loop").removed]


@pytest.mark.slow
def test_a_members_function_warns_of_a_reversed_outcome(tmp_path, caplog):
    grove = MemberFolders(tmp_path, ("alder", "birch", "cedar"))
    rows = tmp_path / "birch/rows.csv"
    rows.write_text(rows.read_text().replace(",yes", ",?").replace(",no", ",yes").replace(",?", ",no"))
    grove.start(rounds=9, table=TABLE | {"model": "mlp", "holdout": "divided"})
    for entry in grove.entries:
        grove.approve(entry.id)
    grove.step(11)
    (message,) = [message for message in caplog.messages if "reversed" in message]
    assert "birch" in message
    assert "fedbucket withdraw" in message
    assert "reversed" in run_successfully("status", grove.file("birch"))
    assert "reversed" in run_successfully("client", "evaluate", grove.file("birch"))


@pytest.mark.lengthy
def test_a_private_rehearsal_reports_other_units_before_and_after_scaling():
    model = nn.Sequential(fedbucket.Standardize(3), nn.Linear(3, 3))
    with pytest.warns(fedbucket.StudyWarning) as warned:
        fedbucket.simulate(model, draw_sites(in_other_units), rounds=20, baselines=False, quiet=True)
    text = " ".join(str(warning.message) for warning in warned)
    assert "input 1 differ between west and the other sites" in text
    assert "This site or another may use other units" in text


def compare_before_training(sites, outputs=3):
    _, functions = arrange_rehearsal(nn.Linear(3, outputs), sites, None, None)
    return [notice.sentence for notice in compare_sites(functions, sites, classes=())]


@pytest.mark.parametrize(("mistake", "classes"), [(in_other_units, 3), (shift, 3), (shift, 2)])
def test_the_odd_site_is_named_before_training(mistake, classes):
    sites = draw_sites(mistake, classes)
    (finding,) = compare_before_training(sites, classes)
    assert "between west and the other sites" in finding
    del sites["south"]
    (finding,) = compare_before_training(sites, classes)
    assert "between north and west" in finding


def test_a_site_that_only_lacks_a_class_is_not_odd():
    assert compare_before_training(draw_sites(lambda inputs, labels: (inputs[labels != 1], labels[labels != 1]))) == []


def test_a_site_with_other_class_names_is_odd():
    sites = {site: TensorDataset(*draw(30)) for site in EXAMPLES}
    for site, dataset in sites.items():
        dataset.classes = ["cat", "fox"] if site == "west" else ["cat", "dog", "fox"]
    (finding,) = compare_before_training(sites)
    assert "classes differ between west and" in finding
