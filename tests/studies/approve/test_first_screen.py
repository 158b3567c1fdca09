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
WITH_AGE = TABLE | {"method": 2, "columns": TABLE["columns"] | {"age": {"kind": "numeric", "range": [0, 100]}}}
ALL_ROWS = {name: value for name, value in WITH_AGE.items() if name != "holdout"}


class SingleMember(MemberFolders):
    def __init__(self, root):
        super().__init__(root, clients=("alder",), budget=30.0)
        self.client = self.file("alder")
        self.rows = root / "alder/rows.csv"

    def sweep(self, client):
        if client == "alder":
            super().sweep(client)

    def has_answered(self, round_=0):
        return exists(self.bucket, str(keys.Answer("grove.first", "alder", round_)))

    def offer(self, label, *options):
        return run("offer", self.client, "--table", label, "--yes", *options)


@pytest.fixture
def alone(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "index"))
    return SingleMember(tmp_path)


@pytest.fixture
def three(tmp_path):
    return MemberFolders(tmp_path, clients=("alder", "birch", "cedar"), budget=30.0)


def append(file, lines):
    file.write_text(f"{file.read_text()}\n{lines}\n")


def review(grove):
    return read_json("approve", grove.file("alder"), "first", "--show")


def list_codes(grove):
    return {notice["code"] for notice in review(grove)["notices"]} - {"new-members"}


@pytest.mark.parametrize(
    "sections",
    [
        {"privacy": PRIVACY | {"epsilon": 9.0, "delta": 1e-3}},
        {"privacy": PRIVACY | {"epsilon": 8.0}, "table": TABLE | {"holdout": "divided"}},
    ],
)
def test_the_epsilon_and_its_warning_are_those_of_the_ledger(alone, sections):
    # Both studies state an ε below 10, but cost the ledger more than 10. The first has a larger δ than the budget.
    # In the second, one row can be in both the training sums and the evaluation sums.
    alone.start(**sections)
    screen = text(alone.approve("alder"))
    reserved = read_json("privacy", "ledger", alone.client)["epsilon_with_reservations"]
    printed_epsilon = float(re.search(r"ε = ([\d.]+) per row, δ = 1e-5", screen)[1])
    assert 10 < reserved <= printed_epsilon < reserved + 0.1
    assert f"ε = {printed_epsilon:g} is a weak guarantee" in screen


def test_the_screen_says_if_no_collusion_is_allowed_for(three):
    three.start(secure_aggregation={"colluding": 0})
    assert list_codes(three) == {"no-collusion"}


def test_screen_names_inputs_person_and_shared_identifier(alone):
    # The study takes each visit for a person, although every ten visits belong to the same mother.
    lines = ["mother,visit,smoker,sick\n"]
    for visit in range(400):
        sick = "yes" if visit % 2 else "no"
        lines.append(f"M{visit // 10},{visit},no,{sick}\n")
    alone.rows.write_text("".join(lines))
    alone.start(privacy=PRIVACY | {"unit": "person"}, table=TABLE | {"person": "visit"})
    approved = alone.approve("alder", "--other-budget", 5)
    assert "Inputs: 'smoker'. Person column: 'visit'." in text(approved)
    assert "several have the same 'mother'. Up to 10" in text(approved)
    assert approved.exit_code == 0


@pytest.mark.parametrize(("offered", "codes"), [(500, set()), (100, {"outgrown-offer"})])
def test_a_table_beyond_its_offer_is_a_warning_and_no_refusal(alone, offered, codes):
    # The table has 400 rows.
    alone.offer("cohort", "--data", alone.rows, "--examples", offered)
    alone.start(terms={"table": "cohort"}, client=[{"id": "alder", "examples": offered}])
    assert list_codes(alone) == codes
    assert review(alone)["refusals"] == []


@pytest.mark.parametrize(
    ("table", "rounds"),
    [
        (COUNT, 1),
        (WITH_AGE, 1),
        (ALL_ROWS | {"model": "statistics", "baseline": {"by": "sick"}}, 1),
        (ALL_ROWS | {"model": "glm", "glm": {"family": "binomial", "version": 2}}, 6),
        (ALL_ROWS | {"model": "logistic", "method": 1}, 1),
    ],
)
def test_private_study_of_an_empty_table_is_answered(alone, table, rounds):
    alone.rows.write_text("smoker,sick,age\n")
    settings = alone.start(table=table, rounds=rounds)
    approved = alone.approve("alder")
    assert approved.exit_code == 0, approved.output
    alone.step(settings.total_rounds + 1)
    assert alone.has_answered(settings.total_rounds - 1)


def test_a_review_says_how_many_rows_a_logarithm_leaves_out(alone):
    alone.rows.write_text("smoker,sick,age\n" + "no,yes,40\nyes,no,50\nno,no,0\n" * 100)
    glm = {"family": "binomial", "version": 2, "inputs": ["log(age)", "smoker"]}
    columns = TABLE["columns"] | {"age": {"kind": "numeric"}}
    alone.start(table=ALL_ROWS | {"model": "glm", "glm": glm, "columns": columns}, rounds=25)
    approved = alone.approve("alder")
    assert approved.exit_code == 0
    assert "'log(age)' leaves out the rows with 0 or less" in text(approved)
    assert "100 of this site's 300 rows" in text(approved)


@pytest.mark.parametrize("released", [0, 1])
@pytest.mark.parametrize(
    ("declaration", "answers"),
    [
        ('[file.columns.sick]\nlevels = { yes = "no", no = "yes" }', False),
        ('[file]\nmissing = ["no"]', False),
        ('[file]\ndate_format = "%d.%m.%Y"\n[file.columns.weight]\nfactor = 2', True),
    ],
)
def test_an_approval_binds_the_declarations_of_its_own_columns(alone, released, declaration, answers):
    # `released` rounds are answered before client.toml changes how the file is read. The member keeps answering only
    # if the change affects none of the study's columns.
    alone.start()
    alone.approve("alder")
    alone.step(released)
    append(alone.client, declaration)
    alone.step(2)
    if answers:
        assert alone.has_answered(released)
        assert "table-changed" not in list_codes(alone)
    else:
        assert not alone.has_answered(released)
        assert "table-changed" in list_codes(alone)


@pytest.mark.parametrize("way", ["confirmed", "approved by 0.3.0"])
def test_changed_declaration_answers_if_confirmed_or_unbound(alone, way):
    alone.start()
    alone.approve("alder")
    append(alone.client, '[file]\nmissing = ["-9"]')
    if way == "confirmed":
        run("approve", alone.client, "first", "--confirm-table", "--yes")
    else:
        # Imitate an approval by version 0.3.0, which did not record the [file] settings.
        alone.member("alder").approvals.remove(str(keys.ApprovedDeclarations("grove.first", 1)))
    alone.step(2)
    assert alone.has_answered()


@pytest.mark.parametrize("privacy", [PRIVACY, EXACT])
def test_a_used_table_keeps_its_ledger_under_any_name(alone, privacy):
    births, copy, other = (alone.rows.with_name(f"{name}.csv") for name in ("births", "copy", "other"))
    births.write_text("smoker,sick\n" + "no,yes\nyes,no\n" * 100)
    other.write_text("smoker,sick\n" + "no,no\n" * 100)
    alone.offer("births", "--data", births)
    alone.start(terms={"table": "births"}, table=COUNT, rounds=1, privacy=privacy)
    alone.approve("alder")
    alone.step(2)
    before = alone.client.read_text()
    new_ledger_options = ("--new-ledger", "--budget", 4)
    assert "grove.first has used the table" in text(alone.offer("births", *new_ledger_options))
    shutil.copy(births, copy)
    assert "grove.first has used the table" in text(alone.offer("copy", "--data", copy, *new_ledger_options))
    births.unlink()
    assert "grove.first has used the table" in text(alone.offer("moved", "--data", copy, *new_ledger_options))
    assert alone.client.read_text() == before
    assert alone.offer("other", "--data", other, *new_ledger_options).exit_code == 0


@pytest.mark.parametrize(("limit", "delta", "is_approved"), [(6.1, 1e-5, True), (5.9, 1e-5, False), (6.5, 1e-3, False)])
def test_fallback_limit_applies_at_the_members_delta(three, limit, delta, is_approved):
    # If secure aggregation fails, the study has ε ≈ 6.0 at δ = 1e-5. The ε of a study with δ = 1e-3 is first converted
    # to the member's δ of 1e-5, and then exceeds 6.5.
    append(three.file("alder"), f"max_epsilon_if_masks_fail = {limit}")
    three.start(secure_aggregation={}, privacy=PRIVACY | {"delta": delta})
    decided = three.approve("alder")
    if is_approved:
        assert decided.exit_code == 0
        assert "accepts at most" not in text(decided)
    else:
        assert decided.exit_code != 0
        assert "accepts at most" in text(decided)


@pytest.mark.parametrize(
    ("metrics", "named"), [({"share": "open"}, ["grove.first"]), ({"share": "noised", "noise_multiplier": 9.0}, [])]
)
def test_total_names_studies_with_open_metrics(alone, metrics, named):
    table = {name: value for name, value in TABLE.items() if name != "holdout"} | {"model": "logistic"}
    alone.start(
        table=table, rounds=1, metrics=metrics, client=[{"id": "alder", "examples": 400, "validation_examples": 400}]
    )
    alone.approve("alder")
    alone.step(2)
    assert alone.has_answered()
    assert read_json("privacy", "ledger", alone.client)["studies_with_open_metrics"] == named
    assert ("shared without noise" in text(run("privacy", "ledger", alone.client))) == bool(named)
    state = alone.member("alder").state
    state.remove(str(keys.Settings("grove.first")))  # outside a consortium, a client has no such copy
    assert list_open_metrics(state, Ledger(state, "data").chain()) == named
