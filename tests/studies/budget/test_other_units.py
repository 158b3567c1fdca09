"""A total per person names the studies of other units on the same data."""

import os

import pytest

from fedbucket.client.consortium.other_units import list_other_units
from fedbucket.client.ledger.entries import Entries
from fedbucket.client.ledger.ledger import Ledger, read_chains
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.settings import ClientSettings
from fedbucket.studies.approve.review import review_study
from fedbucket.studies.approve.review_summary import summarize_review
from fedbucket.studies.approve.review_text import describe_budget
from fedbucket.studies.monitor.overview import read_details
from fedbucket.studies.monitor.spending import sum_spending
from tests.support.settings import PRIVATE, federation_settings
from tests.support.studies.member_folders import PRIVACY, TABLE, MemberFolders, read_json, run, text
from tests.support.ui import visitor

CAVEAT = "total per person leaves out grove.rows (ε per example): a person with several examples can lose far more"


@pytest.fixture(scope="module")
def grove(tmp_path_factory):
    """A member with a budget per row that has answered the study "rows", and has approved "persons"."""
    root = tmp_path_factory.mktemp("units")
    grove = MemberFolders(root)
    for client in ("alder", "birch"):
        header, *rows = (root / client / "rows.csv").read_text().splitlines()
        lines = [f"{header},mrn", *(f"{row},P{number // 20}" for number, row in enumerate(rows))]
        (root / client / "rows.csv").write_text("\n".join(lines))
    grove.start("rows")
    for client in ("alder", "birch"):
        assert grove.approve(client).exit_code == 0
    grove.step(4)
    grove.persons = grove.start("persons", privacy=PRIVACY | {"unit": "person"}, table=TABLE | {"person": "mrn"})
    assert grove.approve("alder", "--study", "persons", "--other-budget", 9).exit_code == 0
    grove.sweep("birch")
    return grove


@pytest.mark.lengthy
class TestLedgerPerPerson:
    @pytest.mark.parametrize("line", ["privacy ledger", "studies", "approve --study persons --show"])
    def test_commands_name_the_study_per_example(self, grove, line):
        assert CAVEAT in text(run(*line.split(), grove.file("alder")))

    def test_the_console_names_it(self, grove):
        page = visitor.text(visitor.ConsoleUser(grove.file("alder")).overview())
        assert CAVEAT in page
        assert "left (not counting grove.rows)" in page

    def test_the_review_that_opens_the_ledger_names_it(self, grove):
        review = review_study(grove.member("birch"), grove.persons, checks=None, other_epsilon=9)
        assert review.payment.is_new
        assert CAVEAT in str(summarize_review(review))
        assert CAVEAT in " ".join(describe_budget(review))

    def test_only_that_ledger_has_the_caveat(self, grove):
        first = read_json("privacy", "ledger", grove.file("alder"))
        units = {ledger["unit"]: ledger["studies_of_other_units"] for ledger in [first, *first["other_ledgers"]]}
        assert units == {"example": {}, "person": {"grove.rows": "example"}}

    def test_the_coordinators_total_names_it_too(self, grove):
        (table,) = sum_spending([read_details(grove.bucket, "grove.rows", client=None)], proposed=grove.persons)
        caveats = {total.terms.unit: total.caveat for total in table.totals}
        assert caveats["example"] is None
        assert CAVEAT in caveats["person"]

    def test_a_ledger_of_other_persons_is_left_out(self, grove):
        state = grove.member("alder").state
        Ledger(state, "babies").open("person", "add-or-remove", os.urandom(32))
        chains = read_chains(state, Entries(state))
        apart = ClientSettings(id="alder", data="rows.csv", tables={"births": {"data": "b.csv", "dataset": "babies"}})
        assert list_other_units(chains, "babies", apart) == {}
        undeclared = ClientSettings(id="alder", data="rows.csv", dataset="babies")
        assert list_other_units(chains, "babies", undeclared) == {"grove.rows": "example"}


@pytest.mark.parametrize(("unit", "is_stated"), [("example", True), ("client", False)])
def test_a_task_states_that_a_person_can_have_several_examples(unit, is_stated):
    statement = str(privacy_statement(federation_settings(privacy={**PRIVATE, "unit": unit})))
    assert statement.count("several examples of one person") == is_stated
