"""A member compares a declared size only with round numbers, and with the size that it stored itself."""

import os
from types import SimpleNamespace

import pytest

from fedbucket.client.consortium.cards import read_card_size
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.invitations import Invitation
from fedbucket.protocol.consortium.records import Members, list_member_lists, read_members
from fedbucket.protocol.settings import ClientSettings
from fedbucket.studies.approve.declared_size import describe_size_below_rows, describe_size_without_rows
from fedbucket.studies.approve.local_checks import run_local_checks
from fedbucket.studies.approve.review import review_study
from fedbucket.studies.check.table_check import check_table
from fedbucket.studies.members.join_request import count_for_card
from fedbucket.studies.members.joining import sign_card
from fedbucket.studies.propose.study_plan import StudyRequest, plan_next_study
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.rows.sizes import round_up_count, widen_for_network
from tests.support.studies.member_folders import ID, NAME, TABLE, WEIGHTS, MemberFolders, run, text

CLIENT = ClientSettings(id="alder", data="rows.csv")
NETWORK = TABLE | {"model": "logistic", "holdout": "divided"}
SCRIPT = {"trainer": "external", "table": None}


def propose(grove, size, **sections):
    roster = [{"id": entry.id, "examples": size} for entry in grove.entries]
    settings = grove.start(model=WEIGHTS, client=roster, **({"table": NETWORK} | sections))
    grove.sweep("alder")
    return settings


def judge_rows(grove, settings, rows, with_target=None):
    lines = [["no,no\n", "yes,yes\n"][row % 2] for row in range(with_target or rows)]
    lines += ["no,\n"] * (rows - len(lines))
    path = grove.root / "alder/rows.csv"
    path.write_text("smoker,sick\n" + "".join(lines))
    return judge_table(path, settings.table)


def list_size(grove, size):
    """Publish a member list with other sizes, which leaves its fingerprint as it is."""
    entries = tuple(entry.model_copy(update={"examples": size}) for entry in grove.entries)
    members = Members(consortium=NAME, id=ID, members=entries)
    assert members.fingerprint == grove.fingerprint
    grove.bucket.create(str(keys.Members(NAME, len(list_member_lists(grove.bucket, NAME)))), members.to_bytes())


def forget_card(grove):
    """Leave alder's private state as `join` of version 0.10.0 wrote it."""
    for path in (grove.root / "alder/state/grove/cards").iterdir():
        path.unlink()


def join_again(grove, size, consortium_id=ID):
    member = grove.member("alder")
    invitation = Invitation.model_construct(consortium=NAME, id=consortium_id)
    return sign_card(member.client.settings, member.state, invitation, size, os.urandom)


def test_the_default_covers_all_rows_of_any_card():
    table = SimpleNamespace(holds_out_rows=True, person=None)
    for rows in [*range(1, 3000), *range(99_000, 127_000, 97)]:
        card = count_for_card(CLIENT, SimpleNamespace(rows=rows, persons=None), table, guarantee=SimpleNamespace())
        assert round_up_count(rows) <= widen_for_network(card) <= max(1.2 * rows, rows + 25)


@pytest.mark.parametrize("filled", [30, 250, 470, 471])
def test_the_targets_gaps_move_neither_the_check_nor_the_card(tmp_path, filled):
    grove = MemberFolders(tmp_path, examples=200)  # an older card, which counted only the rows with a target
    settings = propose(grove, 470)
    checked = judge_rows(grove, settings, 497, filled).checked
    assert checked.without_target == 497 - filled
    assert describe_size_below_rows(grove.member("alder"), settings, checked).endswith("client.alder.examples=500")
    assert count_for_card(CLIENT, checked, settings.table, settings.guarantee) == 400


@pytest.mark.lengthy
@pytest.mark.parametrize("listed", [389, 397, 497])
def test_the_member_list_cannot_aim_a_tables_refusal(tmp_path, listed):
    grove = MemberFolders(tmp_path, examples=400)
    list_size(grove, listed)
    study = propose(grove, 500)
    member = grove.member("alder")
    neighbours = [judge_rows(grove, study, rows).checked for rows in (497, 498)]
    for size in range(430, 505):
        roster = tuple(entry.model_copy(update={"examples": size}) for entry in study.client)
        settings = study.model_copy(update={"client": roster})
        is_refused = [bool(describe_size_below_rows(member, settings, checked)) for checked in neighbours]
        assert is_refused == [size < 500] * 2


@pytest.mark.parametrize(
    ("card", "size", "needed"),
    [(455, 455, None), (455, 500, None), (455, 450, 455), (455, 389, 455), (455, 497, 500), (None, 497, 500)],
)
def test_a_script_needs_the_own_size_or_a_larger_round_one(tmp_path, card, size, needed):
    grove = MemberFolders(tmp_path, examples=card)
    list_size(grove, size)
    refusal = describe_size_without_rows(grove.member("alder"), propose(grove, size, **SCRIPT))
    if needed is None:
        assert refusal is None
    else:
        assert refusal.endswith(f"--set client.alder.examples={needed}")


@pytest.mark.lengthy
@pytest.mark.parametrize(("size", "is_refused"), [(400, True), (503, True), (500, False)])
def test_an_unreadable_table_needs_the_size_of_all_rows_on_its_card(tmp_path, size, is_refused):
    grove = MemberFolders(tmp_path, examples=400)
    settings = propose(grove, size)
    (tmp_path / "alder/rows.csv").unlink()
    member = grove.member("alder")
    checks = run_local_checks(member, tmp_path / "alder", settings)
    assert checks.data == "unreadable"
    assert any("--set" in refusal for refusal in review_study(member, settings, checks).refusals) == is_refused


@pytest.mark.lengthy
def test_an_older_default_is_refused_with_the_setting_to_ask_for(tmp_path):
    grove = MemberFolders(tmp_path, examples=320)
    propose(grove, 360)  # version 0.10.0 added a margin of 40 for these 400 rows
    assert "--set client.alder.examples=400" in text(grove.approve("alder"))
    assert not grove.reservations("alder")


def test_a_started_study_keeps_its_size(tmp_path, monkeypatch):
    grove = MemberFolders(tmp_path, examples=320)
    settings = propose(grove, 360)
    monkeypatch.setattr("fedbucket.studies.approve.declared_size.find_approval", lambda *_: "an approval")
    member = grove.member("alder")
    assert describe_size_below_rows(member, settings, judge_rows(grove, settings, 400).checked) is None
    assert describe_size_without_rows(member, settings, is_table_unreadable=True) is None


@pytest.mark.parametrize(
    ("sections", "earlier", "expected"), [({}, 360, 400), ({}, 431, 440), (SCRIPT, 320, 320), (SCRIPT, 431, 440)]
)
def test_a_next_study_declares_a_size_that_members_accept(tmp_path, sections, earlier, expected):
    grove = MemberFolders(tmp_path, examples=320)
    members = read_members(grove.bucket, NAME)
    plan = plan_next_study(propose(grove, earlier, **sections), members, members, StudyRequest(name="second"))
    assert plan.settings.declared("alder").examples == expected
    assert not [notice for notice in plan.notices if notice.code == "refusal"]


@pytest.mark.lengthy
def test_the_coordinator_is_warned_of_a_size_that_is_not_round(tmp_path):
    grove = MemberFolders(tmp_path, examples=320)
    propose(grove, 400)
    options = ["--from", "first", "--name", "second", "--set", "client.alder.examples=431", "--yes"]
    assert "Set client.alder.examples=440" in text(run("start", *options, "--parent", grove.bucket.url))


@pytest.mark.lengthy
@pytest.mark.parametrize("rows", [12, 26, 51, 101, 126, 1251])
def test_the_default_size_causes_no_note(tmp_path, rows):
    card = round_up_count(rows - rows // 5)
    grove = MemberFolders(tmp_path, examples=card)
    settings = propose(grove, widen_for_network(card))
    client = grove.member("alder").client.settings
    assert check_table(judge_rows(grove, settings, rows), client, settings, None).as_declared


@pytest.mark.lengthy
def test_the_trial_of_a_small_site_has_no_note_on_its_size(tmp_path):
    grove = MemberFolders(tmp_path, examples=50)
    settings = propose(grove, 70)
    judge_rows(grove, settings, 51)
    checks = run_local_checks(grove.member("alder"), tmp_path / "alder", settings)
    assert checks.preflight == "passed"
    assert "are declared" not in str(checks.to_json())


def test_the_newest_card_counts(tmp_path):
    grove = MemberFolders(tmp_path, examples=320)
    join_again(grove, 210)
    assert read_card_size(grove.member("alder"), NAME) == 210


@pytest.mark.parametrize(
    ("consortium_id", "edit", "expected"), [(ID, b"455", 455), (ID, b"389", None), ("2" * 64, b"455", None)]
)
def test_an_earlier_member_reads_its_own_card_file(tmp_path, consortium_id, edit, expected):
    grove = MemberFolders(tmp_path, examples=455)
    card = join_again(grove, 455, consortium_id)
    forget_card(grove)
    assert read_card_size(grove.member("alder"), NAME) is None
    (tmp_path / "alder/alder.card.json").write_bytes(card.to_bytes().replace(b"455,", edit + b","))
    assert read_card_size(grove.member("alder"), NAME) == expected
