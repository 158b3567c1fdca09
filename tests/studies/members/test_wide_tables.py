"""A study on a few columns of a wide table names no others, and a dictionary that is too large is refused early."""

import pytest

from fedbucket.protocol.consortium.invitations import read_invitation
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import read_federation
from fedbucket.tables.checks.checking import check
from fedbucket.tables.schema.width import MAX_COLUMNS
from tests.support.data.dictionaries import REDCAP_HEADER, format_csv, redcap_field
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy

ITEMS = [f"item_{number}" for number in range(120)]
IDENTIFIERS = [*(f"form{number}_id" for number in range(20)), "mrn"]
START = "start federation.toml --name risk --purpose trial --yes"


@pytest.fixture
def parties(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    return parties


def write_wide_table(path, items=ITEMS):
    rows = [[f"P{row // 2}", row % 2, 20 + row * row % 47, *[row % 3] * len(items)] for row in range(60)]
    path.write_text(format_csv([["mrn", "died", "age", *items], *rows]))


@pytest.mark.parametrize("model", ["additive", "glm"])
def test_a_draft_from_a_dictionary_names_only_its_columns_and_a_few_identifiers(parties, model):
    fields = [redcap_field(name, identifier="y") for name in IDENTIFIERS]
    fields += [redcap_field("died", "yesno"), redcap_field("age", check="integer"), redcap_field("story", "notes")]
    fields += [redcap_field(name, "yesno") for name in ITEMS]
    (parties.root / "parent/fields.csv").write_text(format_csv([REDCAP_HEADER, *fields]))
    parties.run("parent", f"new risk --dictionary fields.csv --target died --input age --model {model}")
    draft = parties.root / "parent/risk/federation.toml"
    table = read_federation(draft).table
    assert set(table.columns) == {"died", "age"}
    assert table.ignore == (*IDENTIFIERS[:9], "mrn")
    assert "item_" not in draft.read_text()
    assert '# "story" is text' in draft.read_text()

    write_wide_table(parties.root / "rows.csv")
    unlisted = table.model_copy(update={"ignore": ()})
    assert check(parties.root / "rows.csv", unlisted).people == {"mrn": 2}


def test_a_draft_from_a_wide_file_keeps_its_person(parties):
    write_wide_table(parties.root / "parent/rows.csv")
    parties.run("parent", "new risk --from rows.csv --target died --input age --person mrn")
    draft = parties.root / "parent/risk/federation.toml"
    assert read_federation(draft).table.person == "mrn"
    assert "item_" not in draft.read_text()


@pytest.mark.parametrize("source", ["--dictionary codebook.csv --person mrn", "--from rows.csv --person mrn"])
def test_a_regression_takes_its_terms_from_more_columns_than_a_study_may_have(parties, source):
    items = [f"item_{number}" for number in range(MAX_COLUMNS + 50)]
    codebook = [["name", "type"], ["mrn", "identifier"], ["died", "yes/no"], ["age", "number"]]
    codebook += [[name, "number"] for name in items]
    (parties.root / "parent/codebook.csv").write_text(format_csv(codebook))
    write_wide_table(parties.root / "parent/rows.csv", items)
    line = f"new risk {source} --model glm --no-privacy --target died"
    assert "at most 2,000 columns" in parties.run("parent", line, status=1)

    parties.run("parent", f"{line} --input log(age) --input item_7 --include item_9>=1")
    table = read_federation(parties.root / "parent/risk/federation.toml").table
    assert set(table.columns) == {"died", "age", "item_7", "item_9"}
    assert table.regression.inputs == ("item_7", "log(age)")
    assert table.person == "mrn"


class TestEarlierDraft:
    @pytest.fixture(autouse=True)
    def wide_draft(self, parties):
        parties.admit("hill")
        draft = parties.root / "parent/federation.toml"
        draft.write_text(draft.read_text().replace("[table]\n", f"[table]\nignore = {['mrn', *ITEMS]}\n"))

    def read_ignored(self, parties, study="risk"):
        return read_settings(parties.store, f"cardio.{study}").table.ignore

    def test_invite_drops_the_unused_names(self, parties):
        assert "item_" not in parties.invite()
        assert read_invitation(parties.root / "parent/cardio.invitation.json").table.ignore == ("mrn",)

    def test_start_drops_the_unused_names(self, parties):
        assert "item_" not in parties.parent(START)
        assert self.read_ignored(parties) == ("mrn",)
        parties.parent(START)

    def test_a_published_study_keeps_them_and_a_derived_one_does_not(self, parties):
        parties.parent(f'{START} --set "table.ignore={["mrn", *ITEMS]}"')
        parties.parent(START)
        assert self.read_ignored(parties) == ("mrn", *ITEMS)
        assert "item_" not in parties.parent("start --from risk --name next --purpose again --yes")
        assert self.read_ignored(parties, "next") == ("mrn",)


class TestTooLargeToPublish:
    def write_codebook(self, parties, megabytes, as_codes=False):
        levels = [f"{number}{'x' * 10_000}" for number in range(100 * megabytes)]
        rows = [["name", "type", "levels"], ["ward", "category", "|".join(levels)]]
        if as_codes:  # the columns are small, and their codes are not
            rows = [["name", "type", "missing codes"], ["days", "number", "|".join(levels)]]
        (parties.root / "hill").mkdir(exist_ok=True)
        (parties.root / "hill/codebook.csv").write_text(format_csv(rows))

    @pytest.mark.parametrize("as_codes", [False, True])
    def test_join_refuses_before_it_shows_or_writes_anything(self, parties, as_codes):
        self.write_codebook(parties, 5, as_codes)
        output = parties.join("hill", "--dictionary codebook.csv --yes", status=1)
        assert "at most 4 MiB" in output
        assert "Publish fewer columns" in output
        assert "will see" not in output
        assert not (parties.root / "hill/client.toml").exists()

    def test_an_offer_counts_the_other_tables(self, parties):
        parties.admit("hill")
        self.write_codebook(parties, 3)
        for _ in range(2):  # a table's own earlier columns are replaced
            parties.run("hill", "offer client.toml --dictionary codebook.csv --yes")
        before = parties.files()
        line = "offer client.toml --table more --data rows.csv --dictionary codebook.csv --yes"
        assert "Publish fewer columns" in parties.run("hill", line, status=1)
        assert parties.files() == before
