"""The overviews of a consortium that has run a few studies.

The fixtures `alder` and `coordinator` are users of the console. `text` joins a page's table cells with spaces.
"""

import re

import pytest

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Members
from fedbucket.protocol.stores import open_store
from tests.support.studies.member_folders import ID, PRIVACY, MemberFolders, read_json
from tests.support.ui.visitor import COUNT, ConsoleUser, finish, text

pytestmark = pytest.mark.lengthy


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    folders = MemberFolders(tmp_path_factory.mktemp("year"), budget=10.0)
    count = {"table": COUNT, "rounds": 1}
    finish(folders, study="b-old", terms={"purpose": "How many?"}, privacy=PRIVACY | {"epsilon": 2.0}, **count)
    finish(folders, study="c-next", terms={"purpose": "And again?"}, **count)
    finish(folders, study="exact", terms={"purpose": "Exactly?"}, privacy={"mechanism": "none"}, **count)
    folders.start("a-new")
    return folders


def read_study_rows(response):
    """Return an overview's text after "Answer", which is the last heading of the table of studies."""
    _, _, rows = text(response).partition("Answer")
    return rows


@pytest.mark.parametrize("party", ["alder", "birch", "coordinator"])
def test_overview_lists_the_newest_study_first(folders, party):
    visitor = ConsoleUser(folders.bucket.url if party == "coordinator" else folders.file(party))
    page = read_study_rows(visitor.overview())
    # A study's name is followed by its kind, or by the warning that it has no DP.
    study_names = re.findall(r"grove\.([\w-]+) (?:Count|Prediction|No differential privacy)", page)
    assert study_names[:4] == ["a-new", "exact", "c-next", "b-old"]
    optional_table = r"(rows.csv )?"
    day = r"\d+ \w+ \d{4}"  # such as "1 Mar 2026"
    row = rf"Exactly\? grove.exact No differential privacy Count {optional_table}{day} Finished 800 rows"
    assert re.search(row, page)
    by_purpose = read_study_rows(visitor.browser.get(f"{visitor.guard.prefix}/?sort=purpose"))
    assert by_purpose.startswith(" And again?")


def test_a_finished_studys_page_is_its_report(alder, coordinator):
    for visitor in (alder, coordinator):
        page = visitor.get(study="grove.exact")
        assert re.search(r"Exactly\? 800 rows.* Methods", text(page))
        assert "script-src" not in page.headers["Content-Security-Policy"]


def test_budget_shows_shares_and_studies_without_dp(alder):
    page = text(alder.overview())
    assert "Covers rows.csv No overall guarantee grove.exact used these data" in page
    assert "For the other studies: 28 % used, nothing reserved, 72 % left" in page
    # Each study has its ε and its share of the budget. Before rounding, the shares are 6.3 % and 21.4 %.
    assert "grove.b-old 2.0 6 % grove.c-next 4.0 21 % grove.exact No limit" in page


def test_coordinator_sees_a_lower_bound_of_spending(folders, coordinator):
    page = text(coordinator.overview())
    statement = re.search(r"At least ε = (?P<epsilon>[\d.]+) per row, δ = 1e-5 , for 2 other studies", page)
    bound = float(statement["epsilon"])
    spent = read_json("studies", folders.file("alder"))["budget"]["epsilon_spent"]
    assert spent - 0.1 < bound <= spent
    assert "No overall guarantee. grove.exact" in page
    assert "largest total of any member" in page


def test_coordinator_sees_heartbeats_and_the_next_step(coordinator):
    page = text(coordinator.overview())
    last_heartbeat = "Within the last hour"
    version = r"\d+\.\d+\S*"
    table = re.escape("default table (no size)")
    awaited_from_alder = "one decision"
    assert re.search(f"alder {last_heartbeat} {version} {table} {awaited_from_alder}", page)
    assert "Next: ask alder and birch to decide" in page


def test_an_empty_console_says_what_to_do_next(tmp_path):
    bucket = open_store(f"memory://{tmp_path.name}")  # an empty folder counts as a drive that is not mounted
    assert "Next: create a consortium" in text(ConsoleUser(bucket.url).overview())
    bucket.create(str(keys.Members("grove", 0)), Members(consortium="grove", id=ID, members=()).to_bytes())
    assert "Next: admit the members" in text(ConsoleUser(bucket.url).overview())
    folders = MemberFolders(tmp_path)
    assert "Next: run the aggregator" in text(ConsoleUser(folders.bucket.url).overview())
    assert "Next: wait for a first study" in text(ConsoleUser(folders.file("alder")).overview())


def test_studies_are_compared_side_by_side(alder, coordinator):
    for visitor in (alder, coordinator):
        address = f"{visitor.guard.prefix}/compare"
        assert visitor.browser.get(address).text.count('name="study"') == 3  # one choice per finished study
        assert visitor.browser.get(f"{address}?study=grove.exact&chosen=yes").status_code == 422  # only one study
        assert visitor.browser.get(f"{address}?study=grove.exact&study=..").status_code == 404
        page = text(visitor.browser.get(f"{address}?study=grove.exact&study=grove.b-old"))
        assert re.search(r"Exactly\? 800 rows.*No differential privacy.*How many\?.*ε = 2 per row", page)
        assert "privacy.mechanism none ornstein-uhlenbeck" in page


def test_stand_alone_client_sees_federations_and_budget(tmp_path):
    folders = MemberFolders(tmp_path, clients=("alder",))
    settings = folders.file("alder").read_text().partition("[[consortium]]")[0]
    agreement = f'[[agreement]]\nfederation = "orchard"\ntask = "table"\nparent = "{folders.bucket.url}"\n'
    folders.file("alder").write_text(settings + agreement)
    page = text(ConsoleUser(folders.file("alder")).overview())
    assert re.search(r"fedbucket has not run here.* orchard Not started .* 100 % left", page)
