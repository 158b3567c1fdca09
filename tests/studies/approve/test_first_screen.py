"""The first screen of `fedbucket approve` states what the ledger will charge, and a member's limits hold.

The fixtures are a consortium named "grove", with one member or with three. `start` proposes the study "grove.first",
and `step` lets every party poll once.
"""

import re
import shutil

import pytest

from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.ledger.open_metrics import list_open_metrics
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists
from tests.support.studies.member_folders import PRIVACY, TABLE, MemberFolders, read_json, run, text
from tests.support.ui.visitor import COUNT

pytestmark = pytest.mark.lengthy

EXACT = {"mechanism": "none"}
WITH_AGE = TABLE | {"columns": TABLE["columns"] | {"age": {"kind": "numeric", "range": [0, 100]}}}
WITHOUT_HOLDOUT = {name: value for name, value in WITH_AGE.items() if name != "holdout"}


class SingleMember(MemberFolders):
    def __init__(self, root):
        super().__init__(root, clients=("alder",), budget=30.0)
        self.client_toml = self.file("alder")
        self.rows_csv = root / "alder/rows.csv"

    def sweep(self, client):
        if client == "alder":  # the base class also sweeps birch, which is not a member here
            super().sweep(client)

    def has_answered(self, round_=0):
        return exists(self.bucket, str(keys.Answer("grove.first", "alder", round_)))

    def offer(self, label, *options):
        return run("offer", self.client_toml, "--table", label, "--yes", *options)


@pytest.fixture
def single_member(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "index"))
    return SingleMember(tmp_path)


@pytest.fixture
def three_members(tmp_path):
    return MemberFolders(tmp_path, clients=("alder", "birch", "cedar"), budget=30.0)


def append(file, lines):
    file.write_text(f"{file.read_text()}\n{lines}\n")


def review(grove):
    return read_json("approve", grove.file("alder"), "first", "--show")


def list_notice_codes(grove):
    """Return the codes of a review's notices, except the one that every first study has."""
    return {notice["code"] for notice in review(grove)["notices"]} - {"new-members"}


def test_the_epsilon_and_its_warning_are_those_of_the_ledger(single_member):
    # The study states an ε below 10, but costs the ledger more than 10, because it has a larger δ than the budget.
    single_member.start(privacy=PRIVACY | {"epsilon": 9.0, "delta": 1e-3})
    screen = text(single_member.approve("alder"))
    reserved = read_json("privacy", "ledger", single_member.client_toml)["epsilon_with_reservations"]
    statement = re.search(r"ε = (?P<epsilon>[\d.]+) per row, δ = 1e-5", screen)
    printed_epsilon = float(statement["epsilon"])
    assert 10 < reserved <= printed_epsilon < reserved + 0.1
    assert f"ε = {printed_epsilon:g} is a weak guarantee" in screen


def test_the_screen_says_if_no_collusion_is_allowed_for(three_members):
    three_members.start(secure_aggregation={"colluding": 0})
    assert list_notice_codes(three_members) == {"no-collusion"}


def test_screen_names_inputs_person_and_shared_identifier(single_member):
    # The study takes each visit for a person, although every ten visits belong to the same mother.
    lines = ["mother,visit,smoker,sick\n"]
    for visit in range(400):
        sick = "yes" if visit % 2 else "no"
        lines.append(f"M{visit // 10},{visit},no,{sick}\n")
    single_member.rows_csv.write_text("".join(lines))
    single_member.start(privacy=PRIVACY | {"unit": "person"}, table=TABLE | {"person": "visit"})
    # The member's budget is per row, so a study that protects persons needs a second budget.
    approved = single_member.approve("alder", "--other-budget", 5)
    assert "Inputs: 'smoker'. Person column: 'visit'." in text(approved)
    assert "several have the same 'mother'. Up to 10" in text(approved)
    assert approved.exit_code == 0


@pytest.mark.parametrize(
    ("visits", "person", "is_warned"), [(4, {}, True), (4, {"person": "patient_id"}, False), (1, {}, False)]
)
def test_an_exact_regression_warns_of_rows_that_share_a_person(single_member, visits, person, is_warned):
    lines = ["patient_id,smoker,sick\n"]
    for row in range(400):
        patient = row // visits
        smoker = "yes" if patient % 3 else "no"
        sick = "yes" if patient % 2 else "no"
        lines.append(f"P{patient},{smoker},{sick}\n")
    single_member.rows_csv.write_text("".join(lines))
    regression = {"model": "glm", "glm": {"family": "binomial"}, "columns": TABLE["columns"]}
    single_member.start(privacy=EXACT, table=WITHOUT_HOLDOUT | regression | person, rounds=6)
    approved = single_member.approve("alder")
    assert approved.exit_code == 0, approved.output
    warning = "too narrow, because several rows have the same 'patient_id'. Up to 4 rows share one value"
    assert (warning in text(approved)) == is_warned
    assert ("same 'patient_id'" in text(approved)) == is_warned


@pytest.mark.parametrize(("person", "is_warned"), [("age", True), ("absent", False)])
def test_an_exact_study_warns_of_a_declared_person_among_its_inputs(single_member, person, is_warned):
    # Neither its name nor its values make "age" an identifier: only the member's declaration does.
    settings = single_member.client_toml.read_text()
    single_member.client_toml.write_text(f'person = "{person}"\n{settings}')
    lines = [f"{20 + row % 40},{'yes' if row % 3 else 'no'},{'yes' if row % 2 else 'no'}\n" for row in range(400)]
    single_member.rows_csv.write_text("age,smoker,sick\n" + "".join(lines))
    regression = {"model": "glm", "glm": {"family": "binomial"}}
    single_member.start(privacy=EXACT, table=WITHOUT_HOLDOUT | regression, rounds=6)
    assert ("repeated-identifier" in list_notice_codes(single_member)) == is_warned


@pytest.mark.parametrize(("offered", "codes"), [(500, set()), (100, {"outgrown-offer", "no-evaluation"})])
def test_a_table_beyond_its_offer_is_a_warning_and_no_refusal(single_member, offered, codes):
    # The table has 400 rows. A study of 100 would get no AUC.
    single_member.offer("cohort", "--data", single_member.rows_csv, "--examples", offered)
    single_member.start(terms={"table": "cohort"}, client=[{"id": "alder", "examples": offered}])
    assert list_notice_codes(single_member) == codes
    assert review(single_member)["refusals"] == []


@pytest.mark.parametrize(
    ("table", "rounds"),
    [
        (COUNT, 1),
        (WITH_AGE, 1),
        (WITHOUT_HOLDOUT | {"model": "statistics", "baseline": {"by": "sick"}}, 1),
        (WITHOUT_HOLDOUT | {"model": "glm", "glm": {"family": "binomial"}}, 6),
        (WITHOUT_HOLDOUT | {"model": "logistic", "method": 1}, 1),
    ],
)
def test_private_study_of_an_empty_table_is_answered(single_member, table, rounds):
    single_member.rows_csv.write_text("smoker,sick,age\n")
    settings = single_member.start(table=table, rounds=rounds)
    approved = single_member.approve("alder")
    assert approved.exit_code == 0, approved.output
    single_member.step(settings.total_rounds + 1)
    assert single_member.has_answered(settings.total_rounds - 1)


def test_a_review_says_how_many_rows_a_logarithm_leaves_out(single_member):
    single_member.rows_csv.write_text("smoker,sick,age\n" + "no,yes,40\nyes,no,50\nno,no,0\n" * 100)
    glm = {"family": "binomial", "inputs": ["log(age)", "smoker"]}
    columns = TABLE["columns"] | {"age": {"kind": "numeric"}}
    single_member.start(table=WITHOUT_HOLDOUT | {"model": "glm", "glm": glm, "columns": columns}, rounds=25)
    approved = single_member.approve("alder")
    assert approved.exit_code == 0
    assert "'log(age)' leaves out the rows with 0 or less" in text(approved)
    assert "100 of this site's 300 rows" in text(approved)


@pytest.mark.parametrize("answered_rounds", [0, 1])
@pytest.mark.parametrize(
    ("declaration", "keeps_answering"),
    [
        ('[file.columns.sick]\nlevels = { yes = "no", no = "yes" }', False),
        ('[file]\nmissing = ["no"]', False),
        ('[file]\ndate_format = "%d.%m.%Y"\n[file.columns.weight]\nfactor = 2', True),
    ],
)
def test_an_approval_binds_the_declarations_of_its_own_columns(
    single_member, answered_rounds, declaration, keeps_answering
):
    # After `answered_rounds` rounds, client.toml changes how the file is read. The member keeps answering only
    # if the change affects none of the study's columns.
    single_member.start()
    single_member.approve("alder")
    single_member.step(answered_rounds)
    append(single_member.client_toml, declaration)
    single_member.step(2)
    status = read_json("status", single_member.client_toml, "--study", "first")
    if keeps_answering:
        assert status["table_changed"] is None
        assert single_member.has_answered(answered_rounds)
        assert "table-changed" not in list_notice_codes(single_member)
    else:
        assert "changed" in status["table_changed"]
        assert not single_member.has_answered(answered_rounds)
        assert "table-changed" in list_notice_codes(single_member)


@pytest.mark.parametrize("way", ["confirmed", "approved by 0.3.0"])
def test_changed_declaration_answers_if_confirmed_or_unbound(single_member, way):
    single_member.start()
    single_member.approve("alder")
    append(single_member.client_toml, '[file]\nmissing = ["-9"]')
    if way == "confirmed":
        run("approve", single_member.client_toml, "first", "--confirm-table", "--yes")
    else:
        # Imitate an approval by version 0.3.0, which did not record the [file] settings.
        single_member.member("alder").approvals.remove(str(keys.ApprovedDeclarations("grove.first", 1)))
    single_member.step(2)
    assert single_member.has_answered()


@pytest.mark.parametrize("privacy", [PRIVACY, EXACT])
def test_a_used_table_keeps_its_ledger_under_any_name(single_member, privacy):
    births, copy, other = (single_member.rows_csv.with_name(f"{name}.csv") for name in ("births", "copy", "other"))
    births.write_text("smoker,sick\n" + "no,yes\nyes,no\n" * 100)
    other.write_text("smoker,sick\n" + "no,no\n" * 100)
    single_member.offer("births", "--data", births)
    single_member.start(terms={"table": "births"}, table=COUNT, rounds=1, privacy=privacy)
    single_member.approve("alder")
    single_member.step(2)
    before = single_member.client_toml.read_text()
    new_ledger_options = ("--new-ledger", "--budget", 4)
    assert "grove.first has used the table" in text(single_member.offer("births", *new_ledger_options))
    shutil.copy(births, copy)
    assert "grove.first has used the table" in text(single_member.offer("copy", "--data", copy, *new_ledger_options))
    births.unlink()
    assert "grove.first has used the table" in text(single_member.offer("moved", "--data", copy, *new_ledger_options))
    assert single_member.client_toml.read_text() == before
    assert single_member.offer("other", "--data", other, *new_ledger_options).exit_code == 0


@pytest.mark.parametrize(("limit", "delta", "is_approved"), [(6.1, 1e-5, True), (5.9, 1e-5, False), (6.5, 1e-3, False)])
def test_fallback_limit_applies_at_the_members_delta(three_members, limit, delta, is_approved):
    # If secure aggregation fails, the study has ε ≈ 6.0 at δ = 1e-5. The ε of a study with δ = 1e-3 is first converted
    # to the member's δ of 1e-5, and then exceeds 6.5.
    append(three_members.file("alder"), f"max_epsilon_if_masks_fail = {limit}")
    three_members.start(secure_aggregation={}, privacy=PRIVACY | {"delta": delta})
    decided = three_members.approve("alder")
    if is_approved:
        assert decided.exit_code == 0
        assert "accepts at most" not in text(decided)
    else:
        assert decided.exit_code != 0
        assert "accepts at most" in text(decided)


@pytest.mark.parametrize(
    ("metrics", "open_studies"),
    [({"share": "open"}, ["grove.first"]), ({"share": "noised", "noise_multiplier": 9.0}, [])],
)
def test_total_names_studies_with_open_metrics(single_member, metrics, open_studies):
    table = {name: value for name, value in TABLE.items() if name != "holdout"} | {"model": "logistic"}
    single_member.start(
        table=table, rounds=1, metrics=metrics, client=[{"id": "alder", "examples": 400, "validation_examples": 400}]
    )
    assert ("Our metrics also leave" in text(single_member.approve("alder"))) == bool(open_studies)
    single_member.step(2)
    assert single_member.has_answered()
    assert read_json("privacy", "ledger", single_member.client_toml)["studies_with_open_metrics"] == open_studies
    printed = text(run("privacy", "ledger", single_member.client_toml))
    if open_studies:
        assert "shared without noise" in printed
    else:
        assert "shared without noise" not in printed
    state = single_member.member("alder").state
    state.remove(str(keys.Settings("grove.first")))  # outside a consortium, a client keeps no copy of the settings
    assert list_open_metrics(state, Ledger(state, "data").chain()) == open_studies


def test_refused_confirmation_is_not_reported_as_sent(single_member):
    single_member.start()
    single_member.approve("alder")
    append(single_member.client_toml, '[file]\nmissing = ["-9"]')
    command = ["approve", single_member.client_toml, "first", "--confirm-table"]
    assert read_json(*command)["sent"] is None  # refused, because --yes is missing
    assert read_json(*command, "--yes")["sent"] is True
