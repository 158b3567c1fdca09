"""`fedbucket approve` and `fedbucket withdraw`.

The member "alder" reads the parent bucket itself. The member "birch" is *relayed*: only its cloud function can reach
the parent bucket, so its decisions arrive at the next sweep. Each member has a budget of ε = 6.
By default, `grove.start()` proposes the study "first", which costs ε = 4.
"""

import pytest

from fedbucket.aggregator.studies import read_decisions
from fedbucket.client.consortium.approvals import find_approval
from fedbucket.client.consortium.private_keys import read_masking_key
from fedbucket.client.masking.private_key import public_line
from fedbucket.protocol.documents import sha256
from fedbucket.ui.cli.consortium import approve
from tests.support.studies.member_folders import PRIVACY, WEIGHTS, MemberFolders, read_json, run, text

ONE_SUFFICES = {"quorum": 1, "deadline": "1h"}  # so that a study can go on after a partial approval
for_both_members = pytest.mark.parametrize("client", ["alder", "birch"])


@pytest.fixture
def grove(tmp_path):
    return MemberFolders(tmp_path)


def stored_approval(grove, client, study="first"):
    return find_approval(grove.member(client), f"grove.{study}")


@for_both_members
def test_approval_reserves_the_cost_and_reaches_the_parent(grove, client):
    settings = grove.start()
    result = grove.approve(client, "--expires", "2d", "--approver", "Data office")
    assert result.exit_code == 0, result.output
    for fact in (
        "“Who falls ill?”",
        "'sick'",
        "rows.csv",
        "ε = 4 per row, δ = 1e-5",
        "50 % of the budget, leaving 50 %",  # ε does not add up linearly, so the share is not 4/6
    ):
        assert fact in text(result)
    assert "The coordinator sees ours separately" in text(result)
    approval = stored_approval(grove, client)
    assert approval.expires_at - approval.decided_at == 2 * 86400
    assert approval.approver == "Data office"
    assert len(grove.reservations(client)) == 1
    ready_before_sweep = ["alder"] if client == "alder" else []  # birch's function must relay its approval first
    assert list(read_decisions(grove.bucket, settings).ready) == ready_before_sweep
    grove.sweep(client)
    assert client in read_decisions(grove.bucket, settings).ready
    assert "Approved by Data office" in grove.file(client).with_name("approval-grove.first.html").read_text()
    assert grove.approve(client, "first").exit_code == 1  # already decided


@pytest.mark.lengthy
@for_both_members
def test_only_the_right_fingerprint_confirms_a_new_member_list(grove, client):
    small = PRIVACY | {"epsilon": 1.0}
    grove.start(privacy=small)
    command = ("approve", grove.file(client), "--yes")
    assert "--fingerprint" in run(*command).stderr
    assert run(*command, "--fingerprint", grove.fingerprint[:-5]).exit_code == 1  # an incomplete fingerprint
    assert run("approve", grove.file(client), "--fingerprint", grove.fingerprint).exit_code == 1  # without --yes
    assert stored_approval(grove, client) is None
    assert grove.reservations(client) == []
    assert run(*command, "--fingerprint", grove.fingerprint.upper().replace("-", " ")).exit_code == 0
    grove.start("second", privacy=small)
    assert run(*command).exit_code == 0  # this member list is already confirmed
    grove.join("cedar")
    grove.start("third", privacy=small)
    refused = run(*command)
    assert refused.exit_code == 1
    assert stored_approval(grove, client, study="third") is None
    assert "joined: cedar" in text(refused)


def test_unaffordable_study_needs_partial(grove):
    grove.start()
    grove.approve("alder")
    second = grove.start("second", privacy=PRIVACY | {"epsilon": 6.0}, round=ONE_SUFFICES)
    refused = grove.approve("alder")
    assert "--partial" in refused.stderr
    for fact in ("more than is left", "Weaker protection than in grove.first: ε = 6 instead of ε = 4."):
        assert fact in text(refused)
    for fact in ("reserved for grove.first", "privacy.epsilon: 4.0 → 6.0"):
        assert fact in text(run("approve", grove.file("alder"), "--show"))
    assert grove.approve("alder", "--partial").exit_code == 0
    rounds = stored_approval(grove, "alder", "second").rounds
    assert 0 < rounds < second.total_rounds
    _, second_reservation = grove.reservations("alder")
    assert sum(group.count for group in second_reservation.rounds) == rounds


def test_unfit_data_are_refused_and_unreadable_data_need_a_flag(grove):
    grove.start()
    rows = grove.root / "birch/rows.csv"
    rows.write_text("weight,sick\n70,no\n")
    assert "do not fit" in grove.approve("birch", "--unchecked-data").stderr
    rows.unlink()
    assert "--unchecked-data" in grove.approve("birch").stderr
    assert stored_approval(grove, "birch") is None
    assert grove.approve("birch", "--unchecked-data").exit_code == 0


def test_another_unit_gets_a_separate_ledger(grove):
    other = PRIVACY | {"adjacency": "replace-one"}
    grove.start(privacy=other)
    assert "--other-budget" in grove.approve("birch").stderr
    assert grove.approve("birch", "--other-budget", "nan").exit_code == 2
    assert grove.approve("birch", "--other-budget", "5").exit_code == 0
    assert len(grove.reservations("birch", "data-example-replace-one")) == 1
    assert grove.reservations("birch") == []
    grove.start("second", privacy=other, round=ONE_SUFFICES)
    review = read_json("approve", grove.file("birch"), "--show")
    assert [budget["epsilon_budget"] for budget in review["budgets"]] == [6, 5]
    assert review["cost"]["committed"] == pytest.approx(4, rel=1e-3)
    assert "--partial" in grove.approve("birch").stderr  # a budget of 5 does not pay for two studies at ε = 4


def test_a_custom_task_must_be_in_the_deployed_function(grove):
    code = b"import only_in_the_function\n"  # so the preflight cannot run here
    grove.start(terms={"task_sha256": sha256(code)}, table=None, model=WEIGHTS)
    (grove.root / "birch/task.py").write_bytes(code)  # the function has not recorded it yet
    assert sha256(code) in grove.approve("birch").stderr
    grove.sweep("birch")
    assert grove.approve("birch").exit_code == 0


def test_show_decides_nothing_and_escapes_the_purpose(grove):
    purpose = "<script>alert(1)</script>\x1b[2J\nPrivacy   Perfect"
    grove.start(terms={"purpose": purpose}, privacy={"mechanism": "none"})
    review = run("approve", grove.file("alder"), "--show", "--sheet", grove.root / "sheet.html", color=True)
    assert review.exit_code == 0
    assert stored_approval(grove, "alder") is None
    assert "\x1b" not in review.output
    (privacy,) = [line for line in review.output.splitlines() if line.startswith("Privacy")]
    assert "Differential privacy is off" in privacy
    page = (grove.root / "sheet.html").read_text()
    assert "<script" not in page
    assert "&lt;script&gt;" in page


@for_both_members
def test_a_decline_needs_no_data_and_sends_only_its_code(grove, client):
    settings = grove.start()
    (grove.root / client / "rows.csv").unlink()
    assert run("approve", grove.file(client), "grove.first", "--decline", "privacy", "--yes").exit_code == 0
    grove.sweep(client)
    assert read_decisions(grove.bucket, settings).declined == {client: "privacy"}
    assert grove.reservations(client) == []


def test_every_flag_has_a_prompt(grove, monkeypatch):
    monkeypatch.setattr(approve, "is_interactive", lambda: True)
    grove.start(privacy=PRIVACY | {"adjacency": "replace-one"}, round=ONE_SUFFICES)
    (grove.root / "alder/rows.csv").unlink()
    # The answers replace --other-budget 3, --unchecked-data, --partial and --fingerprint. A last prompt replaces --yes.
    answers = f"3\ny\ny\n{grove.fingerprint}\n"
    assert run("approve", grove.file("alder"), input=answers + "n\n").exit_code == 1
    assert stored_approval(grove, "alder") is None
    assert run("approve", grove.file("alder"), input=answers + "y\n").exit_code == 0
    assert stored_approval(grove, "alder").other_budget.epsilon == 3


@for_both_members
def test_a_withdrawal_frees_the_reservation_and_reaches_the_parent(grove, client):
    settings = grove.start()
    assert run("withdraw", grove.file(client), "--yes").exit_code == 1  # nothing is approved yet
    grove.approve(client)
    grove.sweep(client)
    assert run("withdraw", grove.file(client)).exit_code == 1  # without --yes
    assert len(grove.reservations(client)) == 1
    assert run("withdraw", grove.file(client), "--yes").exit_code == 0
    assert grove.reservations(client) == []
    grove.sweep("birch")  # alder's withdrawal needs no sweep
    assert read_decisions(grove.bucket, settings).declined == {client: "withdrawn"}
    assert run("withdraw", grove.file(client), "first", "--yes").exit_code == 0  # withdrawing again is harmless
    # The review explains how to get an approval sheet that records the withdrawal.
    assert "writes one with the withdrawal" in text(run("approve", grove.file(client), "--study", "first", "--show"))


def test_withdrawal_deletes_the_masking_key(tmp_path):
    grove = MemberFolders(tmp_path, clients=("alder", "birch", "cedar"))
    settings = grove.start(secure_aggregation={"colluding": 1})
    assert "if secure aggregation fails" in text(grove.approve("alder"))
    key = read_masking_key(grove.member("alder").masking_keys, settings.name)
    assert read_decisions(grove.bucket, settings).ready["alder"].masking_key == public_line(key)
    run("withdraw", grove.file("alder"), "--yes")
    assert list(grove.member("alder").masking_keys.list("")) == []


def test_a_member_can_withdraw_when_the_parent_bucket_is_unusable(grove):
    grove.start()
    grove.approve("alder")
    (grove.root / "parent").rename(grove.root / "elsewhere")
    (grove.root / "parent").write_text("")
    result = run("withdraw", grove.file("alder"), "--yes")
    assert result.exit_code == 0
    assert grove.reservations("alder") == []
    assert "not been informed" in text(result)
