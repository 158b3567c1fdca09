"""Members publish what their tables hold, and the coordinator lists it, drafts from it, and is warned by it."""

import json
import tomllib

import pytest

from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.dictionaries import read_dictionaries
from fedbucket.protocol.consortium.offers import read_offers
from fedbucket.studies.members.member_access import open_member
from tests.support.studies.parties import Parties, write_table

pytestmark = pytest.mark.lengthy

CODEBOOK = """name,type,levels,limits,unit,label,missing
patient_name,identifier,,,,,
days,integer,,0-365,days,Secret label,-77
readmitted,category,yes|no,,,,
ward,category,{wards},,,,
stage,ordered,low|high,,,,
story,text,,,,,
"""


@pytest.fixture
def parties(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    return parties


def write_codebook(parties, member, wards="surgery|icu", added=""):
    (parties.root / member).mkdir(exist_ok=True)
    (parties.root / member / "codebook.csv").write_text(CODEBOOK.format(wards=wards) + added)


def admit(parties, member, **codebook):
    write_codebook(parties, member, **codebook)
    output = parties.join(member, "--dictionary codebook.csv --yes")
    parties.parent(f"admit {parties.card(member)}")
    return output


def read_columns(parties, member="hill", table=None):
    dictionary = read_dictionaries(parties.store, parties.members).get(member)
    return {column.name: column for column in dictionary.find_columns(table)} if dictionary else {}


class TestPublishing:
    def test_the_dictionary_has_only_names_types_levels_and_units(self, parties):
        output = admit(parties, "hill")
        content = parties.store.read(str(keys.Dictionary("cardio", "hill", 0)))
        (table,) = json.loads(content)["tables"]
        assert table["columns"] == [
            {"name": "days", "type": "integer", "unit": "days"},
            {"name": "readmitted", "type": "category", "levels": ["no", "yes"]},
            {"name": "ward", "type": "category", "levels": ["icu", "surgery"]},
            {"name": "stage", "type": "ordered", "levels": ["low", "high"]},
        ]
        assert "'ward': category: 'icu', 'surgery'" in output
        assert "erases nothing" in output

    def test_the_member_is_warned_of_its_own_table(self, parties):
        output = admit(parties, "hill")
        assert "lacks 'ward' and 'stage'" in output

    def test_codes_are_confirmed_and_published_apart(self, parties):
        output = admit(parties, "hill", wards="1 = icu; 2 = surgery")
        assert "'1' (icu), '2' (surgery)" in output
        assert "missing: '-77'" in output
        (table,) = json.loads(parties.parent("tables --json"))["tables"]
        assert table["members"]["hill"]["codes"] == [
            {"name": "days", "missing_codes": ["-77"]},
            {"name": "ward", "level_labels": {"1": "icu", "2": "surgery"}},
        ]

    @pytest.mark.parametrize("change", ["absent", "edited"])
    def test_unknown_codes_are_warned_of_and_never_shared(self, parties, change):
        admit(parties, "hill")
        admit(parties, "lake")
        draft = f"--dictionary {parties.url} --target readmitted"
        assert "unknown" not in parties.run("parent", f"new known {draft}")
        assert '"-77"' in (parties.root / "parent/known/federation.toml").read_text()
        (file,) = (parties.root / "bucket/cardio/updates/lake/_codes").glob("probe-*")
        content = file.read_bytes()
        file.unlink()
        if change == "edited":
            file.write_bytes(content.replace(b'"-77"', b'"-77", "1"'))
        warning = "missing codes of lake are unknown"
        assert warning in parties.run("parent", f"new unknown {draft}")
        assert "missing_codes" not in (parties.root / "parent/unknown/federation.toml").read_text()
        assert warning in parties.parent("tables")
        assert warning in parties.parent("start known/federation.toml --purpose trial --yes")

    @pytest.mark.parametrize(("wards", "is_warned"), [("S|icu", True), ("surgery|icu", False)])
    def test_the_member_is_warned_of_levels_that_it_maps(self, parties, wards, is_warned):
        parties.admit("hill")
        write_codebook(parties, "hill", wards=wards)
        with (parties.root / "hill/client.toml").open("a") as file:
            file.write('\n[file.columns.ward]\nlevels = { S = "surgery", icu = "icu" }\n')
        output = parties.run("hill", "offer client.toml --dictionary codebook.csv --yes")
        assert ("Studies never see" in output) == is_warned
        assert ("never see 'S' in 'ward'" in output) == is_warned

    def test_nothing_happens_without_confirmation(self, parties):
        write_codebook(parties, "hill")
        assert "--yes" in parties.join("hill", "--dictionary codebook.csv", status=1)
        assert not parties.card("hill").exists()
        assert not any(parties.store.list("cardio/updates/"))

    def test_it_is_replaced_and_retracted(self, parties):
        admit(parties, "hill")
        write_codebook(parties, "hill", wards="a|b")
        parties.run("hill", "offer client.toml --dictionary codebook.csv --yes")
        assert read_columns(parties)["ward"].levels == ("a", "b")
        parties.run("hill", "offer client.toml --retract-dictionary", status=1)
        assert "erases nothing" in parties.run("hill", "offer client.toml --retract-dictionary --yes")
        assert read_columns(parties) == {}
        assert "no dictionary" in parties.run("hill", "offer client.toml --retract-dictionary --yes", status=1)

    def test_an_offered_table_has_its_own(self, parties):
        admit(parties, "hill")
        write_table(parties.root / "hill/more.csv", seed=1)
        parties.run("hill", "offer client.toml --table more --data more.csv --examples 333 --yes")
        write_codebook(parties, "hill", wards="a|b")
        parties.run("hill", "offer client.toml --table more --dictionary codebook.csv --yes")
        assert [offer.examples for offer in read_offers(parties.store, parties.members)] == [333]
        assert read_columns(parties, table="more")["ward"].levels == ("a", "b")
        parties.run("hill", "offer client.toml --table more --retract --yes")
        assert read_columns(parties, table="more") == {}
        assert read_columns(parties)["ward"].levels == ("icu", "surgery")

    def test_a_draft_from_data_comes_with_a_warning(self, parties):
        parties.admit("hill")
        parties.run("hill", "new own --from rows.csv --target readmitted --model mlp")
        output = parties.run("hill", "offer client.toml --dictionary own/federation.toml --yes")
        assert "come from the data, and ε does not cover them" in output
        assert read_columns(parties)["days"].model_dump() == {"name": "days", "type": "number"}

    @pytest.mark.parametrize("sender", ["client run", "function"])
    def test_a_running_client_sends_what_could_not_be_sent(self, parties, sender):
        parties.admit("hill")
        write_codebook(parties, "hill")
        bucket = (parties.root / "bucket").rename(parties.root / "away")
        assert "not been informed" in parties.run("hill", "offer client.toml --dictionary codebook.csv --yes")
        assert not (parties.root / "bucket/cardio").exists()
        bucket.replace(parties.root / "bucket")
        for _ in range(2):
            if sender == "function":
                relay.sweep(open_member(parties.root / "hill/client.toml"))
            else:
                parties.run("hill", "client run client.toml --once")
        assert len(list(parties.store.list("cardio/updates/hill/_dictionaries/"))) == 1

    @pytest.mark.parametrize("change", ["edited", "another member's", "damaged"])
    def test_a_dictionary_that_its_member_did_not_sign_is_ignored(self, parties, change):
        admit(parties, "hill")
        admit(parties, "lake")
        own, other = (parties.store.read(str(keys.Dictionary("cardio", member, 0))) for member in ("hill", "lake"))
        content = {"edited": own.replace(b'"icu"', b'"ICU"'), "another member's": other, "damaged": b"{"}[change]
        parties.store.create(str(keys.Dictionary("cardio", "hill", 1)), content)
        assert read_dictionaries(parties.store, parties.members).keys() == {"lake"}


@pytest.fixture(scope="module")
def consortium(tmp_path_factory):
    parties = Parties(tmp_path_factory.mktemp("members"))
    parties.invite()
    admit(parties, "hill", added="weight,number,,,kg,,\nsmoker,yes/no,,,,,\n")
    admit(
        parties,
        "lake",
        wards="ICU|internal|\x1b[2Jx",
        added="weight,number,,,lb,,\nSmoker,binary,,,,,\nbmi,number,,,,,\n",
    )
    parties.admit("moor")
    write_table(parties.root / "moor/more.csv", seed=1)
    parties.run("moor", "offer client.toml --table births --data more.csv --yes")
    return parties


class TestCoordinator:
    @pytest.fixture
    def parties(self, consortium):
        return consortium

    def test_tables_lists_sizes_columns_and_differences(self, parties):
        output = parties.parent("tables")
        for text in (
            "hill 120 examples",
            "No dictionary from moor",
            "lacks the level 'surgery' at lake",
            "is in 'lb' at lake",
            "is missing at hill",
            "Offered as 'births' Declared: moor 200 rows",
        ):
            assert text in output
        assert "\x1b" not in output
        default, _ = json.loads(parties.parent("tables --json"))["tables"]
        assert default["differences"].keys() == {"ward", "weight", "bmi"}

    def test_a_draft_has_the_common_columns_with_all_levels(self, parties):
        output = parties.run("parent", f"new common --dictionary {parties.url} --target readmitted")
        draft = tomllib.loads((parties.root / "parent/common/federation.toml").read_text())
        columns = draft["table"]["columns"]
        assert columns.keys() == {"readmitted", "days", "ward", "stage", "weight", "smoker"}
        assert columns["ward"]["levels"] == ["\x1b[2Jx", "icu", "internal", "surgery"]
        assert columns["stage"]["levels"] == ["low", "high"]
        assert columns["smoker"]["levels"] == ["no", "yes"]
        assert {site["id"]: site["examples"] for site in draft["client"]} == {"hill": 120, "lake": 120, "moor": 120}
        assert "is in 'lb' at lake" in output
        assert "whether moor" in output
        assert "No member has all levels of 'ward'" in output
        assert output.count("No member has all levels") == 1

    def test_a_table_without_dictionaries_says_how_to_get_them(self, parties):
        output = parties.run("parent", f"new births --dictionary {parties.url} --table births", status=1)
        assert "--table births --dictionary FILE" in output

    def test_start_warns_before_it_publishes(self, parties):
        guess = "name,type,levels\nward,category,icu|surgery\nweigth,number,\nreadmitted,boolean,\n"
        (parties.root / "parent/guess.csv").write_text(guess)
        parties.run("parent", "new guess --dictionary guess.csv --model glm")
        before, after = parties.parent("start guess/federation.toml --purpose trial --yes").split(
            "Proposed cardio.guess"
        )
        assert "In the dictionary of lake, 'ward' has the levels" in before
        assert "and lacks the level 'surgery'. Rows with an unlisted level are left out." in before
        assert "of hill and lake, 'weigth' is missing, but there is 'weight'" in before
        assert "dictionary of hill, 'ward'" not in before
        assert "'readmitted' has" not in before
        assert "In the dictionary" not in after
