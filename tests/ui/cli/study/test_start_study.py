"""`fedbucket start` for a consortium: the first study, and those derived from it.

The consortium is "cardio". The draft is named "readmission", and has ε = 4 and a quorum of 2. A *masked* study uses
secure aggregation.
"""

import json

import pytest

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import list_studies
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.masking.numbers import count_honest_clients
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.task_files import read_task_files
from fedbucket.protocol.weights import layout
from tests.support.studies.parties import DRAFT, Parties, write_table

FIRST = "start federation.toml --purpose Audit"
NEXT = "start --from readmission --name next"
THIRD = "start --from readmission --name third"
TASK = """import torch
def model(): return torch.nn.Linear(2, 2)
def data(source, split): return torch.utils.data.TensorDataset(torch.zeros(4, 2), torch.zeros(4).long())
def loss(output, target): return torch.nn.functional.cross_entropy(output, target)
"""


@pytest.fixture
def parties(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("basel", "genoa", "lyon")
    return parties


def study(parties, name="readmission"):
    return read_settings(parties.store, f"cardio.{name}")


def test_secret_holdout_is_the_default(parties):
    parties.parent(FIRST)
    parties.parent(NEXT)
    assert study(parties).table.holdout == "secret"
    assert study(parties, "next").table.holdout == "secret"


def test_invitation_has_the_drafts_methods(parties):
    assert json.loads((parties.root / "parent/cardio.invitation.json").read_text())["table"]["holdout"] == "secret"


def test_draft_becomes_a_masked_study_of_the_members(parties):
    output = parties.parent(FIRST)
    settings = study(parties)
    assert {entry.id: entry.examples for entry in settings.client} == {
        member.id: member.examples for member in parties.members.members
    }
    assert settings.study.purpose == "Audit"
    assert settings.study.members_sha256 == parties.members.sha256
    assert settings.round.quorum == 3  # raised for secure aggregation
    assert count_honest_clients(settings) == 2  # by default, one of the three may collude with the parent
    assert settings.guarantee.epsilon == 4
    assert "all must approve" in output
    assert "plus computing time" in output
    before = parties.files()
    parties.parent(FIRST)
    assert "another name" in parties.parent(f"{FIRST} --set rounds=3", status=1)
    assert parties.files() == before


@pytest.mark.lengthy
@pytest.mark.parametrize("options", ["--without lyon", "--no-secure-aggregation", "--set round.quorum=2"])
def test_a_first_study_says_when_it_is_not_masked(parties, options):
    assert "secure aggregation is off" in parties.parent(f"{FIRST} {options}")
    assert study(parties).secure_aggregation is None
    assert study(parties).round.quorum == 2


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--without lyon --secure-aggregation", "three members, and this study has 2"),
        ("--without porto", "not a member"),
        ("--without lyon --without genoa --without basel", "no member is left"),
        ("--set client.porto.examples=5", "client.ID.examples"),
        ("--set client.lyon.inbox=gs://other", "client.ID.examples"),
        ("--set study.members_sha256=0", "cannot be set"),
        ("--set round.quorum=9", "at most 3"),
        ("--set round=1", "expected a section"),
        ("--set privacy.epsilom=1", "epsilom"),
        ("--name Upper", "lower-case"),
        ("--consortium other", "it has cardio"),
    ],
)
def test_a_mistake_publishes_nothing(parties, options, expected):
    assert expected in parties.parent(f"{FIRST} {options}", status=1)
    assert list_studies(parties.store, "cardio") == []


def test_a_derived_study_differs_only_in_what_was_set(parties):
    parties.parent(FIRST)
    assert "privacy.epsilon: 4.0 → 2.0" in parties.parent(f"{NEXT} --set privacy.epsilon=2")
    first = study(parties).model_dump()
    derived = study(parties, "next").model_dump()
    assert derived == first | {"name": "cardio.next", "privacy": first["privacy"] | {"epsilon": 2}}
    assert "it has cardio.next, cardio.readmission" in parties.parent("start --from absent --name other", status=1)


@pytest.mark.lengthy
def test_derived_study_includes_new_members_and_rows(parties):
    parties.parent(FIRST)
    write_table(parties.root / "lyon/rows.csv", seed=0, rows=400)
    parties.admit("porto", "lyon")
    assert "1 of 4 sites may be absent" in parties.parent(f"{NEXT} --verbose")
    first = study(parties)
    derived = study(parties, "next")
    assert derived.roster == ["basel", "genoa", "lyon", "porto"]
    assert derived.declared("lyon").examples > 2 * first.declared("lyon").examples
    assert epsilon_if_masks_fail(derived) == epsilon_if_masks_fail(first)
    # With a larger quorum, each site adds less of the noise. That weakens the fallback ε, so the study is refused.
    assert "if secure aggregation fails" in parties.parent(f"{THIRD} --set round.quorum=4", status=1)


def test_a_member_that_was_left_out_stays_out_until_it_is_named(parties):
    parties.parent(f"{FIRST} --without lyon")
    parties.parent(NEXT)
    parties.parent(f"{THIRD} --with lyon")
    assert study(parties, "next").roster == ["basel", "genoa"]
    assert len(study(parties, "third").roster) == 3


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--without lyon", "secure aggregation is off"),
        ("--no-secure-aggregation", "secure aggregation is off"),
        ("--set round.quorum=2", "secure aggregation is off"),
        ("--set secure_aggregation.colluding=0", "0 colluding"),
        ("--set privacy.epsilon=5", "instead of ε = 4"),
        ("--set privacy.delta=1e-3", "instead of ε = 4"),
        ("--set 'privacy={mechanism=\"none\"}'", "differential privacy is off"),
    ],
)
def test_weaker_protection_needs_a_flag(parties, options, expected):
    parties.parent(FIRST)
    assert expected in parties.parent(f"{NEXT} {options}", status=1)
    assert list_studies(parties.store, "cardio") == ["cardio.readmission"]
    assert expected in parties.parent(f"{NEXT} {options} --allow-weaker")
    assert "cardio.next" in list_studies(parties.store, "cardio")


@pytest.mark.lengthy
def test_parent_reads_a_statistics_study(parties, monkeypatch, caplog):
    monkeypatch.setattr("signal.signal", lambda *_: None)  # keep commands from replacing this process's signal handlers
    caplog.set_level("WARNING", "fedbucket")
    parties.parent(f"{FIRST} --statistics")
    assert study(parties).total_rounds == 1
    assert count_honest_clients(study(parties)) == 2
    assert "has not finished" in parties.parent("statistics", status=1)
    for client in study(parties).roster:
        parties.run(client, f"approve client.toml readmission --yes --fingerprint {parties.members.fingerprint}")
    for _ in range(2):  # upload, then unmask
        parties.run("parent", f"parent run {parties.url} --once")
        for client in study(parties).roster:
            parties.run(client, "client run client.toml --once")
    parties.run("parent", f"parent run {parties.url} --once")
    result = json.loads(parties.parent("statistics --study cardio.readmission --json"))
    counts = result["columns"]["readmitted"]["counts"]
    # Each of the three sites has 150 stays of 0 to 30 days. The 18 lengths above 12 days lead to a readmission.
    stay_count = counts["yes"] + counts["no"]
    readmission_rate = counts["yes"] / stay_count
    assert readmission_rate == pytest.approx(18 / 31, abs=0.1)
    assert 300 < stay_count < 480
    assert (parties.root / "parent/runs/cardio.readmission/statistics.html").exists()


@pytest.mark.lengthy
def test_derived_study_keeps_task_digest_and_weights(parties):
    (parties.root / "parent/task.py").write_text(TASK)
    (parties.root / "parent/federation.toml").write_text(
        DRAFT.partition("[table]")[0] + "[train]\nlearning_rate = 1.0\n"
    )
    assert "needs a task" in parties.parent(FIRST, status=1)
    parties.parent(f"{FIRST} --task task.py")
    parties.parent(f"{NEXT} --set train.learning_rate=0.5")
    assert study(parties, "next").study.task_sha256 == sha256(TASK.encode())
    first, derived = (parties.store.read(str(keys.InitialModel(f"cardio.{name}"))) for name in ("readmission", "next"))
    assert layout.layout_of(derived).metadata["federation"] == "cardio.next"
    assert (layout.load(derived)["weight"] == layout.load(first)["weight"]).all()


@pytest.mark.lengthy
def test_task_digest_covers_imported_modules(parties):
    (parties.root / "parent/task.py").write_text(f"import nets\n{TASK}")
    (parties.root / "parent/nets.py").write_text("SCALE = 1")
    (parties.root / "parent/federation.toml").write_text(DRAFT.partition("[table]")[0] + "[train]\nlearning_rate = 1.0")
    assert "nets.py" in parties.parent(f"{FIRST} --task task.py")
    assert study(parties, "readmission").study.task_sha256 == read_task_files(parties.root / "parent").sha256


def test_stand_alone_federation_takes_no_study_options(parties):
    assert "--purpose" in parties.parent("start federation.toml", status=2)
    assert "--purpose" in parties.parent("start federation.toml --task table --without lyon", status=2)
    assert "all must answer each round" in parties.parent("start federation.toml --task table")
    assert read_settings(parties.store, "readmission").study is None
