"""Terraform's `contract` module agrees with the object keys of the protocol and with the handlers' log lines.

That module computes the folder names, permission conditions, event filters and log patterns for the other modules.
A permission's condition is called an IAM condition in Google Cloud, and an ABAC condition in Azure.
"""

import re
import shutil
import tomllib
from dataclasses import replace
from typing import Any, get_args

import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.triggers.logs import JsonLines
from tests.infra.conditions import ADD, READ, WRITE, abac_allows, iam_allows
from tests.infra.terraform import INFRA, MODULES, apply, blocks, text_of
from tests.support.federations.federation import Federation
from tests.support.settings import DEADLINE, PRIVATE, federation_settings
from tests.support.studies.consortium import Consortium

pytestmark = pytest.mark.skipif(not shutil.which("terraform"), reason="needs terraform")

FEDERATIONS = ("readmission", "sepsis")
CONSORTIUM = "cardio"
STUDIES = ("cardio.first", "cardio.s")
GRANTED = (*FEDERATIONS, *STUDIES)
CLIENT = "hospital-a"
BUCKET = "the-bucket"
CONTAINER = "the-container"
IDENTITIES = [
    {"trust": "gcp-to-azure", "bucket": "az://clinicb/inbox", "tenant": "t-1", "client": "c-1"},
    {"trust": "azure-to-gcp", "bucket": "gs://parent", "provider": "//iam.googleapis.com/p", "resource": "api://t/x"},
]


def consortium_of(study: str) -> str:
    consortium, _ = study.split(".")
    return consortium


# Object keys of every kind: for granted and other federations, for this and other clients, and near misses.
KEYS = [
    str(key)
    for federation in (*GRANTED, "readmission-2", "read", "cardio-2.first")
    for key in (
        keys.Settings(federation),
        keys.Model(federation, 7),
        keys.Finished(federation),
        keys.Stop(federation),
        keys.Deleted(federation),
        keys.Best(federation),
        keys.Attendance(federation, 7),
        keys.Turnout(federation),
        keys.Discarded(federation, 7),
        keys.ClockReading(federation, 7, 0),
        *(keys.Announcement(federation, client, 7) for client in (CLIENT, "clinic-b")),
        keys.Rejection(federation, CLIENT, 7),
        keys.Ticket(federation, 7),
        keys.UnmaskTicket(federation, 7),
        *(keys.UnmaskAnswer(federation, client, 7) for client in (CLIENT, "hospital", "clinic-b")),
        keys.UnmaskRequest(federation, CLIENT, 7),
        keys.Outcome(federation, 7),
        keys.Unmasked(federation, 7),
        *(
            keys.Answer(federation, client, 7, withdrawn)
            for client in (CLIENT, "hospital-ab", "hospital", "clinic-b")
            for withdrawn in (False, True)
        ),
        keys.Receipt(federation, 7, CLIENT),
        keys.Cohort(federation, 7),
        keys.Summary(federation, 7),
        keys.Agreed(federation),
        keys.LabelledNumbers(federation),
        keys.FirstReading(federation),
        keys.Release(federation, 7),
        keys.Attempt(federation, 7, 0),
        keys.Checkpoint(federation, 7, 0),
        keys.Embeddings(federation, 0),
        keys.ImageDigests(federation, 0),
        keys.Pruned(federation, 7),
        keys.OptimizerState(federation, 7),
    )
] + [
    str(keys.LedgerEntry("data", 0)),
    str(keys.WithoutDp("data", "cardio.first")),
    str(keys.OpenMetrics("data", "readmission")),
    str(keys.DisjointSets("data", "readmission")),
    str(keys.SharedNoise("data", "5e" * 32)),
    "readmission",
    "readmission/public",
    f"readmission/updates/{CLIENT}",
    f"x/readmission/updates/{CLIENT}/000007.safetensors",
    "note.txt",
]
KEYS += [
    str(key)
    for study in (*STUDIES, "cardio-2.first")
    for key in (
        keys.Members(consortium_of(study), 1),
        keys.Proposal(*study.split(".")),
        keys.RequiredVersion(study),
        keys.Origin(study),
        keys.InitialModel(study),
        keys.Opening(study),
        *(
            kind(study, client)
            for kind in (keys.Decision, keys.Expiry, keys.Departure)
            for client in (CLIENT, "hospital-ab")
        ),
        keys.Approval(study),
        keys.Revocation(study),
        keys.OtherPersons(study),
        keys.KeptDecision(study),
        keys.Closed(study),
        keys.Uncharged(study),
        keys.ExpiryReading(study, 0),
        keys.Fetched(study, 7),
        keys.Comparison(study, 7),
        keys.MaskingKey(study),
        keys.SigningKey(consortium_of(study)),
        keys.KeptCard(consortium_of(study), 0),
        keys.Installed(consortium_of(study), 0),
        *(keys.Offer(consortium_of(study), client, "births", 0) for client in (CLIENT, "hospital-ab")),
        keys.KeptOffer(consortium_of(study), "births", 0),
        *(keys.Dictionary(consortium_of(study), client, 0) for client in (CLIENT, "hospital-ab")),
        keys.KeptDictionary(consortium_of(study), 0),
        *(keys.Codes(consortium_of(study), client, 1_800_000_000) for client in (CLIENT, "hospital-ab")),
        keys.KeptCodes(consortium_of(study), 1_800_000_000),
        keys.ApprovedCodes(study, 1),
        keys.ApprovedLabels(study),
        keys.ApprovedReading(study),
        keys.TableApproval(study, 1),
        keys.ApprovedDeclarations(study, 1),
        keys.ReleasedDeclarations(study),
        keys.SeenTable(study, 1),
        keys.ReleasedTable(study),
    )
]
STRAYS = [  # invalid keys under a prefix where the client may create objects
    f"readmission/updates/{CLIENT}/model.pkl",
    f"readmission/updates/{CLIENT}/000007.safetensors.bak",
    f"readmission/updates/{CLIENT}/0000007.safetensors",
    f"cardio/updates/{CLIENT}/first/model.pkl",
    f"cardio/updates/{CLIENT}/first/0000007.safetensors",
]


@pytest.fixture(scope="module")
def contract(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    variables = {
        "federations": FEDERATIONS,
        "consortiums": [CONSORTIUM],
        "client": CLIENT,
        "bucket": BUCKET,
        "container": CONTAINER,
        "staged_blocks": True,  # makes Azure's conditions restrict the action WRITE as well as ADD
        "identities": IDENTITIES,
    }
    return apply(INFRA / "modules" / "contract", tmp_path_factory.mktemp("contract"), variables)


def is_public(key: str) -> bool:
    match keys.parse(key):
        case keys.Settings(federation) | keys.Model(federation, _) | keys.Finished(federation):
            return federation in GRANTED
        case keys.UnmaskRequest(federation, _, _) | keys.Rejection(federation, _, _) | keys.Stop(federation):
            return federation in GRANTED
        case keys.InitialModel(federation) | keys.Opening(federation) | keys.Best(federation):
            return federation in GRANTED
        case keys.RequiredVersion(federation) | keys.Origin(federation) | keys.Deleted(federation):
            return federation in GRANTED
        case keys.Attendance(federation, _) | keys.Turnout(federation):
            return federation in GRANTED
        case keys.Members(consortium, _) | keys.Proposal(consortium, _):
            return consortium == CONSORTIUM
    return False


def is_own_update(key: str) -> bool:
    match keys.parse(key):
        case keys.Answer(federation, client, _, _) | keys.UnmaskAnswer(federation, client, _):
            return federation in GRANTED and client == CLIENT
        case keys.Decision(federation, client) | keys.Expiry(federation, client) | keys.Departure(federation, client):
            return federation in STUDIES and client == CLIENT
        case keys.Announcement(federation, client, _):
            return federation in GRANTED and client == CLIENT
        case (
            keys.Offer(consortium, client, _, _)
            | keys.Dictionary(consortium, client, _)
            | keys.Codes(consortium, client, _)
        ):
            return consortium == CONSORTIUM and client == CLIENT
    return False


def is_ticket(key: str) -> bool:
    match keys.parse(key):
        case keys.Ticket(federation, _) | keys.UnmaskTicket(federation, _):
            return federation in GRANTED
    return False


def gcs_allows_create(contract, kind: str, key: str, bucket: str = BUCKET) -> bool:
    conditions = contract["gcs_create_conditions"][kind].values()
    return any(iam_allows(condition, bucket, key) for condition in conditions)


def test_sample_keys_cover_every_kind():
    kinds = {type(keys.parse(key)) for key in KEYS}
    assert set(get_args(keys.Key)) < kinds  # `kinds` also has NoneType, for the keys that do not parse
    assert not any(keys.parse(key) for key in STRAYS)


@pytest.mark.lengthy
def test_the_folders_are_the_prefixes_of_the_keys(contract):
    folders = contract["folders"]
    for kind, belongs in (("public", is_public), ("updates", is_own_update), ("inbox", is_ticket)):
        for key in KEYS:
            is_in_folder = any(key.startswith(folder) for folder in folders[kind].values())
            assert is_in_folder == belongs(key), (kind, key)
    assert folders["updates"] == {name: keys.updates(name, CLIENT) for name in (*FEDERATIONS, CONSORTIUM)}


def test_only_working_files_expire(contract):
    folders = contract["folders"]["checkpoints"].values()
    for key in KEYS:
        parsed = keys.parse(key)
        is_working_file = isinstance(parsed, keys.Checkpoint | keys.Embeddings | keys.ImageDigests)
        expires = is_working_file and parsed.federation in GRANTED
        assert any(key.startswith(folder) for folder in folders) == expires, key


@pytest.mark.slow
@pytest.mark.lengthy
def test_expiry_applies_only_to_private_state():
    folders = "values(module.contract.folders.checkpoints)"
    state = '"state/${folder}"'
    expected = {"client-gcp": {"state": folders}, "client-azure": {"storage": f"[for folder in {folders} : {state}]"}}
    for module in MODULES:
        expiring = {
            name: text_of(call["expiring"]) for name, call in blocks(module, "module").items() if "expiring" in call
        }
        assert expiring == expected.get(module.name, {}), module.name


def test_gcs_create_permissions_match_the_keys(contract):
    for kind, belongs in (("updates", is_own_update), ("inbox", is_ticket)):
        for key in KEYS:
            assert gcs_allows_create(contract, kind, key) == belongs(key), (kind, key)
        assert not any(gcs_allows_create(contract, kind, key, bucket="another-bucket") for key in KEYS)
    # Google's conditions check only a prefix and a suffix, so unlike Azure's they cannot refuse all STRAYS.
    wrong_suffix = f"readmission/updates/{CLIENT}/model.pkl"
    assert not gcs_allows_create(contract, "updates", wrong_suffix)


def test_member_may_create_only_its_own_heartbeats(contract):
    for party in (CLIENT, "hospital-ab", None):  # None stands for the parent
        key = keys.heartbeat(keys.heartbeats(CONSORTIUM, party), day=20_000, number=3)
        google = gcs_allows_create(contract, "updates", key)
        azure = abac_allows(contract["abac_conditions"]["updates"], ADD, CONTAINER, key)
        is_own = party == CLIENT
        assert google == is_own, party
        assert azure == is_own, party


def test_approver_may_create_only_ledger_entries(contract):
    conditions = contract["ledger_conditions"]
    for key in KEYS:
        is_entry = isinstance(keys.parse(key), keys.LedgerEntry | keys.SharedNoise)  # a reservation writes both
        # Google's conditions match only prefixes and suffixes, so they cannot exclude the notes beside a ledger.
        is_note = isinstance(keys.parse(key), keys.WithoutDp | keys.OpenMetrics | keys.DisjointSets)
        is_allowed_by_google = is_entry or is_note
        assert iam_allows(conditions["gcs"], BUCKET, key) == is_allowed_by_google, key
        for action in (ADD, WRITE):
            assert abac_allows(conditions["abac"], action, CONTAINER, key) == is_entry, key
        assert abac_allows(conditions["abac"], READ, CONTAINER, key)


@pytest.mark.parametrize("federation", ["readmission", "cardio.probe"])
def test_probes_are_allowed_only_in_granted_folders(contract, federation):
    """Otherwise `fedbucket doctor` would report a granted permission as missing."""
    updates = keys.updates(federation, CLIENT)
    inbox = keys.tickets(federation)
    for kind, granted_folder in (("updates", updates), ("inbox", inbox)):
        for folder in ("", keys.everything(federation), keys.models(federation), updates, inbox):
            probe = keys.probe(folder, "0123456789ab-timer-right")
            google = gcs_allows_create(contract, kind, probe)
            azure = abac_allows(contract["abac_conditions"][kind], ADD, CONTAINER, probe)
            is_granted = folder == granted_folder
            assert google == is_granted, (kind, folder)
            assert azure == is_granted, (kind, folder)


def test_a_probe_passes_the_filters_of_events(contract):
    places = {"parent": keys.models("readmission"), "client": keys.tickets("readmission")}
    for side, folder in places.items():
        filters = contract["event_filters"][side]
        subject = keys.probe(folder, "0123456789ab")
        assert subject.endswith(filters["ends_with"])
        assert any(part in f"/{subject}" for part in filters["contains"])


@pytest.mark.parametrize("action", [ADD, WRITE])
def test_azure_create_permissions_match_the_keys(contract, action):
    for kind, belongs in (("updates", is_own_update), ("inbox", is_ticket)):
        condition = contract["abac_conditions"][kind]
        for key in KEYS + STRAYS:
            assert abac_allows(condition, action, CONTAINER, key) == belongs(key), (kind, key)
            assert not abac_allows(condition, action, "another-container", key)


def test_azure_read_permissions_match_the_keys(contract):
    for kind, belongs in (("updates", lambda key: is_public(key) or is_own_update(key)), ("inbox", is_ticket)):
        condition = contract["abac_conditions"][kind]
        for key in KEYS:
            assert abac_allows(condition, READ, CONTAINER, key) == belongs(key), (kind, key)
            assert not abac_allows(condition, READ, "another-container", key)


def test_azure_list_permissions_are_minimal(contract):
    condition = contract["abac_conditions"]["updates"]
    listed = []
    for name in GRANTED:
        listed += [keys.models(name), keys.updates(name, CLIENT)]
    for prefix in (*listed, keys.Proposal.prefix(consortium=CONSORTIUM), keys.Members.prefix(consortium=CONSORTIUM)):
        assert abac_allows(condition, READ, CONTAINER, prefix, listing=True), prefix
    others = ("", "readmission/", "readmission/updates/", keys.updates("readmission", "clinic-b"), keys.models("x"))
    for prefix in (*others, keys.receipts("readmission", 7), keys.all_updates(STUDIES[0]), keys.rounds(STUDIES[0])):
        assert not abac_allows(condition, READ, CONTAINER, prefix, listing=True), prefix


@pytest.mark.lengthy
@pytest.mark.parametrize("kind", ["federations", "consortiums"])
def test_longest_condition_fits_the_azure_limit(tmp_path, kind):
    longest_name = 63  # characters
    most_names = 5  # the Azure modules accept no more federations or consortiums per client
    names = [str(number).ljust(longest_name, "f") for number in range(most_names)]
    variables = {kind: names, "client": "c" * longest_name, "container": "parent"}
    condition = apply(INFRA / "modules" / "contract", tmp_path, variables)["abac_conditions"]["updates"]
    assert len(condition.encode()) < 8 * 1024


@pytest.mark.parametrize(
    ("side", "kinds"),
    [
        ("parent", (keys.Model, keys.Answer, keys.UnmaskAnswer, keys.Receipt, keys.Decision, keys.Departure)),
        ("client", (keys.Ticket, keys.UnmaskTicket)),
    ],
)
def test_event_grid_passes_only_triggering_keys(contract, side, kinds):
    filters = contract["event_filters"][side]
    passed = set()
    for key in KEYS:
        subject = f"/blobServices/default/containers/{CONTAINER}/blobs/{key}"
        passes = (
            subject.startswith(filters["begins_with"])
            and subject.endswith(filters["ends_with"])
            and any(word in subject for word in filters["contains"])
        )
        if isinstance(keys.parse(key), kinds):
            assert passes, key
        if passes:
            passed.add(type(keys.parse(key)))
    # An offer, an announcement or an invalid key (NoneType) may end like an answer. The handler ignores them.
    assert passed - {type(None), keys.Offer, keys.Dictionary, keys.Codes, keys.Announcement, keys.Expiry} == set(kinds)
    assert not f"/blobServices/default/containers/another/blobs/{KEYS[0]}".startswith(filters["begins_with"])


def test_identities_are_rendered_as_toml(contract):
    assert tomllib.loads(contract["identities_toml"]) == {"identity": IDENTITIES}


def test_log_patterns_match_only_failures(contract, caplog):
    Federation(federation_settings(rounds=2)).run()
    healthy_log = caplog.messages.copy()
    _cause_rejection()
    _miss_deadline()
    _exceed_budget()
    # A cloud runtime logs a handler's exception as "TYPE: MESSAGE".
    lines = [*caplog.messages, f"ConsentRefused: {_refuse_consent()}"]
    assert set(contract["log_patterns"]) == {"rejected", "late", "left_out", "budget", "refused"}
    for name, pattern in contract["log_patterns"].items():
        assert any(re.search(pattern, line) for line in lines), f"{name}: nothing that was logged has {pattern!r}"
        assert not any(re.search(pattern, line) for line in healthy_log), f"{name}: a healthy run has {pattern!r}"


def test_study_alerts_match_logged_events(contract, caplog):
    caplog.set_level("INFO")
    consortium = Consortium()
    consortium.approve(consortium.start())
    consortium.settle()
    for side, package in (("client", "fedbucket.client"), ("parent", "fedbucket.aggregator")):
        lines = [JsonLines().format(record) for record in caplog.records if record.name.startswith(package)]
        assert contract["study_alerts"][side]
        for alert in contract["study_alerts"][side].values():
            assert any(f'"event_type": "{alert["event"]}"' in line for line in lines), alert


def _cause_rejection() -> None:
    federation = Federation(federation_settings(rounds=2))
    federation.overrides[("birch", 0)] = lambda: federation.upload("birch", 0, b"no weights")
    federation.run()


def _miss_deadline() -> None:
    federation = Federation(federation_settings()).start()
    federation.clock.advance(DEADLINE)
    parent_rounds.sweep(federation.parent, "a timer")


def _exceed_budget() -> None:
    settings = federation_settings(privacy=PRIVATE)
    federation = Federation(settings).start()
    client = federation.client("birch")
    assert client.settings.budget is not None
    tiny_budget = client.settings.budget.model_copy(update={"epsilon": 1e-3})
    client_settings = client.settings.model_copy(update={"budget": tiny_budget})
    client_rounds.train(replace(client, settings=client_settings), settings.name, 0)


def _refuse_consent() -> ConsentRefused:
    federation = Federation(federation_settings()).start()
    parent_rounds.publish(federation.parent, "orchard", 0)
    client = federation.client("birch")
    stranger = replace(client, settings=client.settings.model_copy(update={"agreement": ()}))
    with pytest.raises(ConsentRefused) as caught:
        client_rounds.handle(stranger, ObjectCreated("birch", str(keys.Ticket("orchard", 0)), "an event"))
    return caught.value
