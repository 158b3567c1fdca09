"""A study without differential privacy warns of its disclosures, and is afterwards named beside every total of ε.

A client remembers each such study with a record (`keys.WithoutDp`) in its private state. `list_without_dp` reads
these records and the stored updates (releases). `list_studies_without_dp` also reads the member's approvals.
"""

import shutil

import pytest

from fedbucket.client.consortium import relay
from fedbucket.client.ledger.without_dp import list_without_dp
from fedbucket.learners.kinds import kind_of
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists
from fedbucket.studies.budget.balances import list_studies_without_dp
from fedbucket.studies.budget.restoration import find_uncharged
from tests.support.data.tables import NUMERIC, PRIVACY, schema, table_settings
from tests.support.stores.watched import Crash, CrashingStore
from tests.support.studies.backups import back_up
from tests.support.studies.consortium import Consortium
from tests.support.studies.member_folders import MemberFolders, read_json, run, text

NO_PRIVACY = {"mechanism": "none"}
SECTIONS_BY_MODEL = {
    "additive": {},
    "glm": {"glm": {"family": "binomial"}},
    "survival": {"survival": {"time": "days", "event": "1", "grid": [1.0, 2.0]}},
    "validation": {"validation": {"column": "age"}},
}


@pytest.mark.parametrize("model", SECTIONS_BY_MODEL)
@pytest.mark.parametrize(
    ("privacy", "expects_warning"), [(NO_PRIVACY, True), (PRIVACY, False)], ids=["exact", "private"]
)
def test_exact_model_studies_warn_of_reconstruction(model, privacy, expects_warning):
    table = schema({"age": NUMERIC, "days": NUMERIC}, model=model, method=2, **SECTIONS_BY_MODEL[model])
    study = table_settings(table=table, privacy=privacy, rounds=1 if model == "validation" else 8)
    description = kind_of(study).describe()
    is_warned = any("reconstruct single rows" in warning for warning in description.warnings)
    assert is_warned == expects_warning


def run_one_of_two_exact_studies():
    """Propose two studies without DP: "exact" runs, and "unstarted" never starts, because only alder approves it.

    Return the consortium, and a function that restores a backup from before both studies.
    """
    consortium = Consortium()
    roll_back = back_up(consortium)
    consortium.approve(consortium.start("exact", privacy=NO_PRIVACY))
    consortium.approve(consortium.start("unstarted", privacy=NO_PRIVACY), "alder")
    consortium.settle()
    return consortium, roll_back


def remove(store, prefix):
    for info in list(store.list(prefix)):
        store.remove(info.key)


def test_the_record_precedes_the_first_upload():
    consortium = Consortium()
    recorder = Crash()  # only records the store calls
    settings = consortium.start("exact", privacy=NO_PRIVACY)
    consortium.approve(settings)
    consortium.sweep_clients()
    consortium.deliver_until(keys.Model(settings.name, 0))
    consortium.watch = lambda store: CrashingStore(store, recorder)
    relay.sweep(consortium.member("alder"))
    record = keys.WithoutDp("data", settings.name)
    upload = keys.Answer(settings.name, "alder", 0)
    assert recorder.calls.index(f"create {record}") < recorder.calls.index(f"create {upload}")
    assert consortium.ledger("alder").chain().length == 1  # the ledger has only its opening entry


def test_only_a_study_that_got_an_update_without_noise_is_named():
    consortium, _ = run_one_of_two_exact_studies()
    consortium.approve(consortium.start("private"))
    consortium.settle()
    assert list_studies_without_dp(consortium.member("alder")) == ["grove.exact"]
    assert list_without_dp(consortium.states["alder"], "other-data") == []


def test_older_study_is_found_from_releases_or_approval():
    consortium, _ = run_one_of_two_exact_studies()
    state = consortium.states["alder"]
    state.remove(str(keys.WithoutDp("data", "grove.exact")))  # older versions did not write this record
    assert list_without_dp(state, "data") == ["grove.exact"]
    remove(state, keys.releases("grove.exact"))
    assert list_studies_without_dp(consortium.member("alder")) == ["grove.exact"]


def test_a_record_that_was_lost_with_a_backup_returns():
    consortium, roll_back = run_one_of_two_exact_studies()
    roll_back()
    find_uncharged(consortium.member("alder"))  # also writes the lost record again
    assert exists(consortium.states["alder"], str(keys.WithoutDp("data", "grove.exact")))


@pytest.mark.lengthy
@pytest.mark.parametrize("has_budget", [True, False])
def test_every_command_that_shows_the_total_names_the_study(tmp_path, has_budget):
    grove = MemberFolders(tmp_path)
    client = grove.file("alder")
    if not has_budget:
        lines = [line for line in client.read_text().splitlines() if not line.startswith("budget")]
        client.write_text("\n".join(lines))
        shutil.rmtree(tmp_path / "alder/state/ledger")
    grove.start("exact", privacy=NO_PRIVACY)
    grove.approve("alder")
    grove.approve("birch")
    grove.step(2)
    grove.start("next", privacy=NO_PRIVACY)
    for command in (["privacy", "ledger"], ["studies"], ["approve", "--show"]):
        assert "no ε covers grove.exact," in text(run(*command, client)).lower(), command
        assert read_json(*command, client)["studies_without_dp"] == ["grove.exact"], command
