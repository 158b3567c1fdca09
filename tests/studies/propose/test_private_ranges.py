"""A network that is drafted from a dictionary gets its ranges from a baseline table, and never from the limits."""

import pytest

from fedbucket.protocol.public import read_settings
from tests.support.data.dictionaries import CODEBOOK, format_stays
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy

MEMBERS = ("hill", "lake")
DRAFT = "new net --dictionary codebook.csv --target weight --model mlp --link identity --input age --input admitted"


def finish(parties, study):
    for member in MEMBERS:
        parties.run(member, f"approve client.toml --study {study} --yes --fingerprint {parties.members.fingerprint}")
    for _ in range(6):
        parties.parent("parent run --once")
        for member in MEMBERS:
            parties.run(member, "client run client.toml --once")


@pytest.fixture(scope="module")
def parties(tmp_path_factory):
    """A consortium that was invited with the network's draft, and has finished the baseline table "ranges"."""
    parties = Parties(tmp_path_factory.mktemp("ranges"))
    (parties.root / "parent/codebook.csv").write_text(CODEBOOK.replace("30-250", "0-100000"))
    parties.run("parent", DRAFT)
    parties.parent("invite net/federation.toml --name cardio")
    for seed, member in enumerate(MEMBERS):
        (parties.root / member).mkdir()
        (parties.root / member / "rows.csv").write_text(format_stays(seed, rows=1500))
    parties.admit(*MEMBERS)
    parties.parent("start net/federation.toml --statistics --name ranges --purpose trial --yes")
    assert "has not finished" in parties.parent("start net/federation.toml --purpose trial --ranges ranges", status=1)
    finish(parties, "ranges")
    return parties


def test_start_says_how_to_estimate_the_ranges(parties):
    output = parties.parent("start net/federation.toml --purpose trial --yes", status=1)
    assert "start net/federation.toml --statistics --name ranges" in output
    assert "--ranges ranges" in output


def test_the_ranges_are_those_of_the_members_values(parties):
    parties.parent("start net/federation.toml --purpose trial --ranges ranges --yes")
    columns = read_settings(parties.store, "cardio.net").table.columns
    lightest, heaviest = columns["weight"].range  # the weights are 75 ± 10
    assert 0 < lightest < 66
    assert 84 < heaviest < 160
    assert columns["age"].range[1] < 200, "the missing code 999 is no age"
    assert columns["admitted"].range[0].year in (2023, 2024)
    parties.run("hill", "approve client.toml --study net --yes")


def test_a_column_that_the_baseline_table_lacks_is_named(parties):
    parties.run("parent", DRAFT.replace("net", "wider") + " --input visits")
    output = parties.parent("start wider/federation.toml --purpose trial --ranges ranges --yes", status=1)
    assert "no range for 'visits'" in output
