"""A member offers several tables, and an approval holds only for the table that was reviewed.

The tests use the commands. `Network` is the consortium "one" with the single member "hill", which has joined with
first.csv (600 rows). `network.offer` adds births.csv (130 rows of 65 mothers), with a declared size of 200 rows.
Each call of `network.extract` adds 100 rows to a database, with n from 0 to 99, and writes all rows that meet the
condition to cohort.parquet. A study only counts rows, unless `options=""` makes it fit a model. With
`unit="none"`, it has no differential privacy.

`network.count` runs a study and returns its result. `network.charged` and `network.reserved` return the names of the
studies in a ledger, by default in the ledger "data". `network.step` lets the coordinator and then the member poll
once, which advances a study by one round. `network.edit` replaces text in client.toml.
"""

import shutil
from contextlib import chdir
from pathlib import Path

import pytest

from fedbucket.client.consortium import relay
from fedbucket.client.holdout_key import derive_holdout_key
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.offers import Offer, read_offers, round_up_size
from fedbucket.protocol.consortium.records import read_members
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores import exists
from fedbucket.studies.members.member_access import open_member
from tests.support.studies.named_tables import COUNT, Network, write_table


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with chdir(tmp_path):
        yield


@pytest.fixture
def network():
    return Network()


def near(count):
    return pytest.approx(count, abs=45)  # six standard deviations of a count at ε = 0.5


@pytest.mark.parametrize(
    ("count", "declared"), [(0, 100), (100, 100), (101, 200), (201, 500), (501, 1000), (1001, 2000), (5001, 10_000)]
)
def test_a_declared_size_is_the_next_of_100_200_500_and_so_on(count, declared):
    assert round_up_size(count) == declared


@pytest.mark.lengthy
class TestOffers:
    def test_studies_on_two_tables_share_the_ledger(self, network):
        members = read_members(network.bucket, "one")
        card = Path("hill.card.json").read_bytes()
        network.offer()
        assert read_members(network.bucket, "one") == members
        assert Path("hill.card.json").read_bytes() == card
        network.start("patients")
        assert "'births'" in network.start_births()
        assert read_settings(network.bucket, "one.births").declared("hill").examples == 200
        assert "first.csv" in network.approve("patients")
        assert "births.csv" in network.approve("births")
        network.step()
        assert network.charged() == {"one.patients", "one.births"}, "one poll has answered both"
        assert network.count("patients") == near(600)
        assert network.count("births") == near(130)
        assert "(tables default, births)" in network.run("studies client.toml")

    def test_a_forecast_never_uses_another_tables_ledger(self, network):
        network.offer()
        network.start_births()
        network.edit("[tables.births]", '[tables.births]\ndataset = "newborns"')
        assert "which has no budget" in network.run("privacy ledger client.toml --study births", status=1)

    def test_nothing_is_offered_until_the_size_is_confirmed(self, network):
        before = Path("client.toml").read_text()
        assert "200 rows" in network.run("offer client.toml --table births --data births.csv", status=1)  # no --yes
        assert Path("client.toml").read_text() == before
        assert read_offers(network.bucket, read_members(network.bucket, "one")) == []

    def test_size_changes_only_by_a_new_offer_or_retraction(self, network):
        def sizes():
            return [offer.examples for offer in read_offers(network.bucket, read_members(network.bucket, "one"))]

        network.extract("n < 90")
        network.run("offer client.toml --table births --data cohort.parquet --yes")
        network.extract("n < 90")  # the table grows from 90 to 180 rows
        network.step()
        assert sizes() == [100]
        network.run("offer client.toml --table births --yes")
        assert sizes() == [200]
        network.run("offer client.toml --table births --examples 5000 --yes")
        assert sizes() == [5000]
        network.run("offer client.toml --table births --retract --yes")
        assert sizes() == []

    @pytest.mark.parametrize(
        ("change", "label"), [({"examples": 7}, "births"), ({"table": "deaths"}, "deaths"), ({}, "deaths")]
    )
    def test_an_altered_or_misplaced_offer_counts_as_none(self, network, change, label):
        network.offer()
        members = read_members(network.bucket, "one")
        (offer,) = read_offers(network.bucket, members)
        # Store the signed offer with a changed size, with a changed table, or unchanged under another table's key.
        network.bucket.create(str(keys.Offer("one", "hill", label, 1)), offer.model_copy(update=change).to_bytes())
        assert label not in [valid_offer.table for valid_offer in read_offers(network.bucket, members)]

    def test_start_names_the_members_without_an_offer(self, network):
        network.offer()
        Path("dale").mkdir()
        write_table("dale/own.csv", 300)
        network.run("join one.invitation.json --id dale --data dale/own.csv --budget 9 --client dale/client.toml")
        network.run(f"admit dale/dale.card.json --parent {network.url}")
        refusal = network.start("births", f"--table births {COUNT}", status=1, target="ventilated")
        assert "not offered by dale." in refusal
        network.start_births(options=f"{COUNT} --without dale")

    def test_derived_study_keeps_or_switches_its_table(self, network):
        network.offer()
        network.start("patients")
        options_by_study = {
            "switched": "--from patients --table births",
            "kept": "--from switched",
            "reset": "--from kept --table=",
        }
        for name, options in options_by_study.items():
            network.run(f"start --parent {network.url} --yes --name {name} {options}")
        studies = [read_settings(network.bucket, f"one.{name}") for name in options_by_study]
        size_on_card = read_settings(network.bucket, "one.patients").declared("hill").examples
        tables_and_sizes = [(settings.study.table, settings.declared("hill").examples) for settings in studies]
        assert tables_and_sizes == [("births", 200), ("births", 200), (None, size_on_card)]

    @pytest.mark.parametrize("label", ["default", "births", "first"])
    def test_a_label_selects_only_what_was_offered_to_that_consortium(self, network, label):
        network.offer()
        network.invite("two")
        network.run("join two.invitation.json")
        network.run(f"admit hill.card.json --parent {network.url} --consortium two")
        network.start("s", f"{COUNT} --table {label} --set client.hill.examples=100", consortium="two")
        assert f"offer client.toml --table {label}" in network.approve("s", status=1, consortium="two")
        assert network.reserved() == set()

    @pytest.mark.parametrize("label", ["../first.csv", "first.csv", "/etc"])
    def test_a_label_is_never_a_path(self, network, label):
        before = {info.key for info in network.bucket.list("")}
        assert label in network.start("s", f"{COUNT} --table {label} --set client.hill.examples=100", status=1)
        assert {info.key for info in network.bucket.list("")} == before

    def test_function_relays_an_offer_only_after_redeployment(self, network):
        network.edit(f'parent = "{network.url}"', f'parent = "{network.url}"\nrelayed = true')
        deployed_before = network.member()  # this function keeps the client.toml from before the offer
        assert "Deploy" in network.offer()
        relay.sweep(deployed_before)
        key = str(keys.Offer("one", "hill", "births", 0))
        assert not exists(network.bucket, key)
        for _ in range(2):  # the second sweep must not send the offer again
            relay.sweep(network.member())
        assert Offer.read(network.bucket, key).examples == 200
        assert len(list(network.bucket.list("one/updates/hill/_offers/"))) == 1

    def test_each_table_has_its_own_declaration(self, network):
        births = Path("births.csv")
        with_german_yes = births.read_text().replace("yes", "ja")
        births.write_text("Births of 2024\n\n" + with_german_yes)
        assert "130 rows" in network.offer()
        network.start_births()
        assert "[tables.births.file.columns.ventilated]" in network.approve("births", status=1)
        declared = "".join(
            f'[tables.births.file.columns.{name}]\nlevels = {{ ja = "yes" }}\n' for name in ("smoker", "ventilated")
        )
        Path("client.toml").write_text(Path("client.toml").read_text() + declared)
        network.run("check client.toml --study births")
        network.approve("births")
        assert network.count("births") == near(130)
        assert read_client(Path("client.toml")).file is None  # first.csv has not inherited these declarations

    def test_the_review_of_a_study_that_fits_no_table_points_to_offer(self, network):
        network.start("births", target="ventilated")
        assert "fedbucket offer" in network.run("approve client.toml --show")


@pytest.mark.lengthy
class TestJoin:
    def test_each_consortium_keeps_its_own_table(self, network):
        network.start("patients")
        network.approve("patients")
        network.invite("two", target="ventilated")
        assert "new table 'two'" in network.run("join two.invitation.json --data births.csv")
        network.run(f"admit hill.card.json --parent {network.url} --consortium two")
        network.start("births", consortium="two", target="ventilated")
        network.approve("births", consortium="two")
        assert network.count("patients") == near(600)
        assert network.count("births", "two") == near(130)
        assert network.charged() == {"one.patients", "two.births"}

    def test_second_consortium_can_get_a_new_ledger(self, network):
        network.invite("two", target="ventilated")
        network.run("join two.invitation.json --data births.csv --dataset babies --budget 3", status=1)
        network.run("join two.invitation.json --data births.csv --dataset babies --budget 3 --new-ledger")
        tables = read_client(Path("client.toml")).list_tables().values()
        assert [(table.dataset, table.budget.epsilon) for table in tables] == [("data", 20), ("babies", 3)]

    def test_rejoining_with_other_data_names_stopped_studies(self, network):
        network.start("patients")
        network.approve("patients")
        write_table("second.csv", 150)
        assert "one.patients: Nothing is sent" in network.run("join one.invitation.json --data second.csv")
        network.step(2)
        assert network.uploads("patients") == []


@pytest.mark.lengthy
class TestApprovals:
    @pytest.fixture
    def approved(self, network):
        """An additive model of several rounds on an extract of 90 rows."""
        network.extract("n < 90")
        network.run("offer client.toml --table births --data cohort.parquet --yes")
        network.start_births(options="")
        network.approve("births")
        return network

    def test_the_members_status_says_why_nothing_is_sent(self, approved):
        assert "Nothing is sent" not in approved.run("status client.toml --study births")
        self.change(approved, "query")
        assert "Nothing is sent" in approved.run("status client.toml --study births")

    def test_another_person_column_is_reported_as_stopping_the_study(self, network):
        network.offer("--person mother_id")
        network.start_births(options="", person="mother_id", unit="none")
        network.approve("births")
        reason = "identifies persons by 'mother_id', and the table now by 'smoker'"
        assert reason in network.offer("--person smoker")
        assert reason in network.run("studies client.toml")
        assert reason in network.run("status client.toml --study births")
        assert "Nothing is sent" not in network.offer("--person mother_id")

    def change(self, network, aspect):
        """Change the table, and return the function that restores it."""
        before = Path("client.toml").read_text()
        if aspect == "query":
            network.extract("n < 50")
            return lambda: network.extract("n < 90")
        if aspect == "source":
            Path("copy.parquet").write_bytes(Path("cohort.parquet").read_bytes())
            network.edit("cohort.parquet", "copy.parquet")
        elif aspect == "ledger" and network.uploads("births"):  # `offer` refuses a new ledger for a used table
            budget = 'budget = { unit = "example", adjacency = "add-or-remove", epsilon = 9.0, delta = 1e-5 }'
            network.edit("[tables.births]", f'[tables.births]\ndataset = "births"\n{budget}')
            Ledger(open_member(Path("client.toml")).state, "births").open("example", "add-or-remove", bytes(32))
        elif aspect == "ledger":
            network.run("offer client.toml --table births --new-ledger --budget 9 --yes")
        else:  # "assignment": the offered name now selects another table
            network.edit('births = "births"', 'births = "default"')
        return lambda: Path("client.toml").write_text(before)

    def test_confirmation_reports_a_failure_to_inform_the_coordinator(self, approved, monkeypatch):
        def fail(*_):
            raise OSError("the bucket is unreachable")

        self.change(approved, "source")
        monkeypatch.setattr("fedbucket.client.consortium.relay.prepare_study", fail)
        printed = approved.run("approve client.toml --study births --confirm-table --yes")
        assert "unreachable" in printed

    @pytest.mark.parametrize("aspect", ["source", "ledger", "query"])
    def test_change_before_the_first_release_needs_confirmation(self, approved, aspect):
        self.change(approved, aspect)
        approved.step(2)
        assert approved.uploads("births") == []
        assert approved.charged() == set()
        table = approved.review("births")["table"]
        assert len(table["changes"]) == 1
        assert table["can_confirm"] is True
        assert table["other_person"] is None
        approved.run("approve client.toml --study births --confirm-table", status=1)  # no --yes
        approved.run("approve client.toml --study births --confirm-table --yes")
        approved.step()
        assert len(approved.uploads("births")) == 1
        ledger = "births" if aspect == "ledger" else "data"
        assert approved.charged(ledger) == approved.reserved(ledger) == {"one.births"}
        if ledger != "data":
            assert approved.reserved() == set()

    @pytest.mark.parametrize("aspect", ["source", "ledger", "query", "assignment"])
    def test_change_after_the_first_release_must_be_undone(self, approved, aspect):
        approved.step()
        restore = self.change(approved, aspect)
        approved.run("approve client.toml --study births --confirm-table --yes", status=1)
        approved.step(2)
        assert len(approved.uploads("births")) == 1
        assert "withdraw" in approved.run("approve client.toml --study births --show")
        restore()
        approved.step()
        assert len(approved.uploads("births")) == 2

    def test_a_member_whose_table_is_gone_can_still_withdraw(self, approved):
        approved.step()
        assert "one.births" in approved.run("offer client.toml --table births --retract --yes")
        approved.step()
        approved.run("withdraw client.toml --study births --yes")
        assert exists(approved.bucket, str(keys.Departure("one.births", "hill")))
        assert len(approved.uploads("births")) == 1
        assert approved.reserved() == set()

    def test_rows_may_be_added_and_the_path_may_be_spelled_otherwise(self, approved):
        approved.step()
        approved.extract("n < 90")
        approved.edit('"cohort.parquet"', f'"{Path.cwd()}/./cohort.parquet"')
        approved.step()
        assert len(approved.uploads("births")) == 2

    def test_a_query_that_changes_during_training_is_not_released(self, approved, monkeypatch):
        from fedbucket.deployment.runtime.sites import SiteUpdates

        train = SiteUpdates.__call__

        def change_query_and_train(*arguments):
            approved.extract("n < 50")
            return train(*arguments)

        monkeypatch.setattr(SiteUpdates, "__call__", change_query_and_train)
        approved.step()
        assert approved.uploads("births") == []
        assert approved.charged() == set()

    def test_client_binds_a_query_that_was_approved_unchecked(self, network):
        network.extract("n < 90")
        network.run("offer client.toml --table births --data cohort.parquet --yes")
        network.start_births()
        network.edit(f'parent = "{network.url}"', f'parent = "{network.url}"\nrelayed = true')
        relay.sweep(network.member())
        # The approver cannot read the table, so the client's next sweep records the query instead.
        Path("cohort.parquet").rename("elsewhere")
        network.approve("births", "--unchecked-data")
        Path("elsewhere").rename("cohort.parquet")
        relay.sweep(network.member())
        network.extract("n < 50")
        network.step(2)
        assert network.uploads("births") == []
        network.extract("n < 90")
        assert network.count("births") == near(270)  # each of the three extracts has added 90 matching rows

    def test_older_approval_binds_the_first_table_seen(self, network):
        network.start("model", options="")
        network.approve("model")
        # Imitate an approval by an older version, which did not record the table.
        Path("private/hill/approvals", str(keys.TableApproval("one.model", 1))).unlink()
        network.step()
        write_table("second.csv", 150)
        network.edit("first.csv", "second.csv")
        network.step(2)
        assert len(network.uploads("model")) == 1


@pytest.mark.lengthy
class TestLedgers:
    def test_new_ledger_has_its_own_budget_and_holdout_key(self, network):
        assert "--new-ledger" in network.offer("--dataset babies --budget 5", status=1)
        network.offer("--new-ledger --budget 5")
        network.start_births(options="")
        assert network.review("births")["cost"]["budget"]["epsilon"] == 5
        network.approve("births")
        network.step()
        assert network.charged() == set()
        assert network.charged("births") == {"one.births"}
        client = read_client(Path("client.toml"))
        settings = read_settings(network.bucket, "one.births")
        study_client = relay.prepare_study(network.member(), "one.births").settings
        assert derive_holdout_key(settings, study_client) == derive_holdout_key(settings, client.with_table("births"))
        assert derive_holdout_key(settings, study_client) != derive_holdout_key(settings, client)

    def test_the_same_file_gets_no_second_ledger(self, network):
        line = "offer client.toml --table again --data ./first.csv --new-ledger --budget 5 --yes"
        assert "second budget" in network.run(line, status=1)

    def test_exact_study_is_noted_only_in_its_tables_ledger(self, network):
        network.offer("--new-ledger --budget 5")
        network.start_births(unit="none")
        network.approve("births")
        assert network.count("births") == 130
        budgets = network.review("births")["budgets"]
        exact_studies = {budget["dataset"]: budget["studies_without_dp"] for budget in budgets}
        assert exact_studies == {"data": [], "births": ["one.births"]}

    def test_join_sets_and_keeps_the_fallback_limit(self, network):
        flag = "--max-epsilon-if-masks-fail"
        for options, status, limit in [
            (f"{flag} 6.5", 0, 6.5),
            ("", 0, 6.5),
            (f"{flag} 0", 2, 6.5),  # a usage error
            (f"{flag} 5", 0, 5),
        ]:
            network.run(f"join one.invitation.json {options}", status)
            assert network.member().membership("one.births").max_epsilon_if_masks_fail == limit

    def test_min_rows_holds_for_a_named_table(self, network):
        network.run("join one.invitation.json --min-rows 200")
        network.offer()
        network.start_births(unit="none")
        assert "min_rows = 200" in network.approve("births", status=1)

    def test_a_restored_backup_charges_the_ledger_of_the_studys_table(self, network):
        network.offer("--new-ledger --budget 5")
        shutil.copytree("private", "backup")
        network.start_births()
        network.approve("births")
        network.count("births")
        shutil.rmtree("private")
        Path("backup").rename("private")
        network.run("privacy restore client.toml --yes")
        assert network.charged() == set()
        assert network.charged("births") == {"one.births"}


@pytest.mark.lengthy
class TestPersons:
    @pytest.fixture
    def network(self):
        """The ledger has paid for a study whose persons were identified by `patient_id`."""
        network = Network("person")
        network.start("patients")
        network.approve("patients")
        network.step()
        return network

    def test_declared_columns_of_one_ledger_add_up(self, network):
        network.run("join one.invitation.json --person patient_id")
        assert "--same-persons" in network.offer("--person mother_id", status=1)
        assert "200 rows of 100 persons" in network.offer("--person mother_id --same-persons")
        network.start_births(person="mother_id")
        assert read_settings(network.bucket, "one.births").declared("hill").examples == 100
        network.approve("births")
        assert network.count("births") == near(65)  # mothers, not rows
        assert network.charged() == {"one.patients", "one.births"}

    @pytest.mark.parametrize("person_option", ["", "--person mother_id"])
    def test_ledger_refuses_a_second_person_column(self, network, person_option):
        """A ledger refuses a second person column unless both tables declare theirs. The first table declares none."""
        output = network.offer(person_option)
        if person_option:
            assert "refuses studies" in output
        else:
            assert "refuses studies" not in output
        network.start_births(person="mother_id")
        assert "'patient_id'" in network.approve("births", status=1)
        assert "one.births" not in network.reserved()

    @pytest.mark.parametrize("other_column", ["visit", "Mother ID"])
    def test_other_person_column_is_refused_before_any_charge(self, network, other_column):
        header, *lines = Path("births.csv").read_text().splitlines()
        # Add the column `other_column`, which has a different value in each row.
        numbered_lines = [f"{number},{line}" for number, line in enumerate(lines)]
        Path("births.csv").write_text("\n".join([f"{other_column},{header}", *numbered_lines]))
        network.offer("--person mother_id --new-ledger --budget 9")
        network.start_births(person=other_column)
        assert "'mother_id'" in network.approve("births", status=1)
        assert network.reserved("births") == set()

    def test_client_refuses_a_changed_person_column(self, network):
        network.offer("--person mother_id --new-ledger --budget 9")
        network.start_births(person="mother_id")
        network.approve("births")
        network.edit('person = "mother_id"', 'person = "smoker"')
        network.step(2)
        assert network.uploads("births") == []
        assert network.charged("births") == set()

    def test_a_person_column_that_the_table_lacks_is_not_declared(self, network):
        assert "mother_id" in network.offer("--person mother --examples 100", status=1)
