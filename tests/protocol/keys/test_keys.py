"""A key names an object in a bucket. Every key is formatted and parsed back exactly, and no other text parses."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from fedbucket.protocol import keys
from fedbucket.protocol.keys import Key
from fedbucket.protocol.stores.protocol import is_key

identifiers = st.from_regex(rf"\A{keys.IDENTIFIER}\Z").filter(str.isascii)
folders = identifiers.filter(lambda name: name != "ledger")  # that top-level folder is reserved for privacy ledgers
# Valid names that a parser could mistake for another part of a key.
awkward = st.sampled_from(["models", "requests", "rejections", "receipts", "public", "000007", "study", "masks"])
federations = folders | st.builds(keys.study_name, folders, identifiers | awkward)
rounds = st.integers(0, keys.MAX_ROUND)
serial_numbers = st.integers(0, 9999)
withdrawn = st.booleans()

KINDS: dict[type[Key], st.SearchStrategy[Key]] = {
    keys.Settings: st.builds(keys.Settings, federations),
    keys.Model: st.builds(keys.Model, federations, rounds),
    keys.Finished: st.builds(keys.Finished, federations),
    keys.Attendance: st.builds(keys.Attendance, federations, rounds),
    keys.Announcement: st.builds(keys.Announcement, federations, identifiers, rounds),
    keys.Turnout: st.builds(keys.Turnout, federations),
    keys.Discarded: st.builds(keys.Discarded, federations, rounds),
    keys.ClockReading: st.builds(keys.ClockReading, federations, rounds, rounds),
    keys.ExpiryReading: st.builds(keys.ExpiryReading, federations, rounds),
    keys.Best: st.builds(keys.Best, federations),
    keys.Deleted: st.builds(keys.Deleted, federations),
    keys.Stop: st.builds(keys.Stop, federations),
    keys.Rejection: st.builds(keys.Rejection, federations, identifiers, rounds),
    keys.Ticket: st.builds(keys.Ticket, federations, rounds),
    keys.Answer: st.builds(keys.Answer, federations, identifiers, rounds, withdrawn),
    keys.Receipt: st.builds(keys.Receipt, federations, rounds, identifiers),
    keys.Cohort: st.builds(keys.Cohort, federations, rounds),
    keys.Summary: st.builds(keys.Summary, federations, rounds),
    keys.UnmaskTicket: st.builds(keys.UnmaskTicket, federations, rounds),
    keys.UnmaskRequest: st.builds(keys.UnmaskRequest, federations, identifiers, rounds),
    keys.UnmaskAnswer: st.builds(keys.UnmaskAnswer, federations, identifiers, rounds),
    keys.Outcome: st.builds(keys.Outcome, federations, rounds),
    keys.Unmasked: st.builds(keys.Unmasked, federations, rounds),
    keys.Comparison: st.builds(keys.Comparison, federations, rounds),
    keys.Fetched: st.builds(keys.Fetched, federations, rounds),
    keys.Pruned: st.builds(keys.Pruned, federations, rounds),
    keys.OptimizerState: st.builds(keys.OptimizerState, federations, rounds),
    keys.Release: st.builds(keys.Release, federations, rounds, withdrawn),
    keys.Agreed: st.builds(keys.Agreed, federations),
    keys.Attempt: st.builds(keys.Attempt, federations, rounds, serial_numbers),
    keys.ImageDigests: st.builds(keys.ImageDigests, federations, rounds),
    keys.Embeddings: st.builds(keys.Embeddings, federations, rounds),
    keys.Checkpoint: st.builds(keys.Checkpoint, federations, rounds, serial_numbers),
    keys.LedgerEntry: st.builds(keys.LedgerEntry, identifiers, rounds),
    keys.OpenMetrics: st.builds(keys.OpenMetrics, identifiers, federations),
    keys.WithoutDp: st.builds(keys.WithoutDp, identifiers, federations),
    keys.DisjointSets: st.builds(keys.DisjointSets, identifiers, federations),
    keys.SharedNoise: st.builds(keys.SharedNoise, identifiers, st.binary(min_size=32, max_size=32).map(bytes.hex)),
    keys.Members: st.builds(keys.Members, folders, rounds),
    keys.KeptCard: st.builds(keys.KeptCard, folders, serial_numbers),
    keys.Installed: st.builds(keys.Installed, folders, rounds),
    keys.Offer: st.builds(keys.Offer, folders, identifiers, identifiers | awkward, serial_numbers),
    keys.KeptOffer: st.builds(keys.KeptOffer, folders, identifiers | awkward, serial_numbers),
    keys.Dictionary: st.builds(keys.Dictionary, folders, identifiers, serial_numbers),
    keys.Codes: st.builds(keys.Codes, folders, identifiers, serial_numbers),
    keys.KeptCodes: st.builds(keys.KeptCodes, folders, serial_numbers),
    keys.ApprovedCodes: st.builds(keys.ApprovedCodes, federations, serial_numbers),
    keys.ApprovedLabels: st.builds(keys.ApprovedLabels, federations),
    keys.ApprovedReading: st.builds(keys.ApprovedReading, federations),
    keys.FirstReading: st.builds(keys.FirstReading, federations),
    keys.LabelledNumbers: st.builds(keys.LabelledNumbers, federations),
    keys.KeptDictionary: st.builds(keys.KeptDictionary, folders, serial_numbers),
    keys.TableApproval: st.builds(keys.TableApproval, federations, serial_numbers),
    keys.ApprovedDeclarations: st.builds(keys.ApprovedDeclarations, federations, serial_numbers),
    keys.ReleasedDeclarations: st.builds(keys.ReleasedDeclarations, federations),
    keys.SeenTable: st.builds(keys.SeenTable, federations, serial_numbers),
    keys.ReleasedTable: st.builds(keys.ReleasedTable, federations),
    keys.SigningKey: st.builds(keys.SigningKey, folders),
    keys.Proposal: st.builds(keys.Proposal, folders, identifiers),
    keys.Decision: st.builds(keys.Decision, federations, identifiers),
    keys.Expiry: st.builds(keys.Expiry, federations, identifiers),
    keys.Departure: st.builds(keys.Departure, federations, identifiers),
    **{
        kind: st.builds(kind, federations)
        for kind in (
            keys.InitialModel,
            keys.RequiredVersion,
            keys.Origin,
            keys.Opening,
            keys.Approval,
            keys.Revocation,
            keys.KeptDecision,
            keys.Closed,
            keys.Uncharged,
            keys.OtherPersons,
            keys.MaskingKey,
        )
    },
}
any_key = st.one_of(*KINDS.values())

EXAMPLES = {
    "readmission/public/federation.json": keys.Settings("readmission"),
    "readmission/public/models/000007.safetensors": keys.Model("readmission", 7),
    "readmission/public/finished.json": keys.Finished("readmission"),
    "readmission/public/best.json": keys.Best("readmission"),
    "readmission/public/deleted.json": keys.Deleted("readmission"),
    "readmission/public/stop.json": keys.Stop("readmission"),
    "readmission/public/rejections/hospital-a/000007.json": keys.Rejection("readmission", "hospital-a", 7),
    "readmission/inbox/000007.json": keys.Ticket("readmission", 7),
    "readmission/updates/hospital-a/000007.safetensors": keys.Answer("readmission", "hospital-a", 7),
    "readmission/updates/hospital-a/000007.withdrawn.json": keys.Answer("readmission", "hospital-a", 7, withdrawn=True),
    "readmission/rounds/000007/receipts/hospital-a.json": keys.Receipt("readmission", 7, "hospital-a"),
    "readmission/rounds/000007/cohort.json": keys.Cohort("readmission", 7),
    "readmission/rounds/000007/summary.json": keys.Summary("readmission", 7),
    "readmission/inbox/000007.unmask.json": keys.UnmaskTicket("readmission", 7),
    "readmission/public/requests/hospital-a/000007.json": keys.UnmaskRequest("readmission", "hospital-a", 7),
    "readmission/updates/hospital-a/000007.unmask.json": keys.UnmaskAnswer("readmission", "hospital-a", 7),
    "readmission/rounds/000007/outcome.json": keys.Outcome("readmission", 7),
    "readmission/unmasked/000007.json": keys.Unmasked("readmission", 7),
    "readmission/comparisons/000007.json": keys.Comparison("readmission", 7),
    "readmission/fetched/000007.json": keys.Fetched("readmission", 7),
    "readmission/rounds/000007/pruned.json": keys.Pruned("readmission", 7),
    "readmission/rounds/000007/optimizer.safetensors": keys.OptimizerState("readmission", 7),
    "readmission/releases/000007.safetensors": keys.Release("readmission", 7),
    "readmission/releases/000007.withdrawn.json": keys.Release("readmission", 7, withdrawn=True),
    "readmission/agreed.json": keys.Agreed("readmission"),
    "readmission/attempts/000007/0003.json": keys.Attempt("readmission", 7, 3),
    "readmission/checkpoints/digests/000012.safetensors": keys.ImageDigests("readmission", 12),
    "readmission/checkpoints/embeddings/000012.safetensors": keys.Embeddings("readmission", 12),
    "readmission/checkpoints/000007/0003.safetensors": keys.Checkpoint("readmission", 7, 3),
    "ledger/admissions-2024/000012.json": keys.LedgerEntry("admissions-2024", 12),
    "ledger/data.notes/cardio.odds.without-dp.json": keys.WithoutDp("data", "cardio.odds"),
    "ledger/data.notes/readmission.open-metrics.json": keys.OpenMetrics("data", "readmission"),
    "ledger/data.notes/readmission.disjoint-sets.json": keys.DisjointSets("data", "readmission"),
    f"ledger/data.notes/{'5e' * 32}.shared-noise.json": keys.SharedNoise("data", "5e" * 32),
    "cardio/public/readmission/models/000007.safetensors": keys.Model("cardio.readmission", 7),
    "cardio/updates/hospital-a/readmission/000007.safetensors": keys.Answer("cardio.readmission", "hospital-a", 7),
    "cardio/rounds/readmission/000007/cohort.json": keys.Cohort("cardio.readmission", 7),
    "cardio/inbox/readmission/000007.json": keys.Ticket("cardio.readmission", 7),
    "cardio/agreed/readmission.json": keys.Agreed("cardio.readmission"),
    "cardio/public/members.000012.json": keys.Members("cardio", 12),
    "cardio/public/study.readmission.json": keys.Proposal("cardio", "readmission"),
    "cardio/public/readmission/origin.json": keys.Origin("cardio.readmission"),
    "cardio/public/readmission/version.json": keys.RequiredVersion("cardio.readmission"),
    "cardio/public/readmission/initial.safetensors": keys.InitialModel("cardio.readmission"),
    "cardio/public/readmission/opening.json": keys.Opening("cardio.readmission"),
    "cardio/updates/hospital-a/readmission/study.decision.json": keys.Decision("cardio.readmission", "hospital-a"),
    "cardio/updates/hospital-a/readmission/probe-.expiry.unmask.json": keys.Expiry("cardio.readmission", "hospital-a"),
    "cardio/updates/hospital-a/readmission/study.departure.json": keys.Departure("cardio.readmission", "hospital-a"),
    "cardio/approvals/readmission/approval.json": keys.Approval("cardio.readmission"),
    "cardio/approvals/readmission/revocation.json": keys.Revocation("cardio.readmission"),
    "cardio/decisions/readmission/decision.json": keys.KeptDecision("cardio.readmission"),
    "cardio/decisions/readmission/closed.json": keys.Closed("cardio.readmission"),
    "cardio/approvals/readmission/other-persons.json": keys.OtherPersons("cardio.readmission"),
    "cardio/decisions/readmission/uncharged.json": keys.Uncharged("cardio.readmission"),
    "cardio/keys/readmission/masking.key": keys.MaskingKey("cardio.readmission"),
    "cardio/signing.key": keys.SigningKey("cardio"),
    "cardio/cards/0002.json": keys.KeptCard("cardio", 2),
    "cardio/updates/a/_offers/births.0002.unmask.json": keys.Offer("cardio", "a", "births", 2),
    "cardio/updates/a/_dictionaries/probe-.0002.unmask.json": keys.Dictionary("cardio", "a", 2),
    "cardio/updates/a/_codes/probe-.1800000000.unmask.json": keys.Codes("cardio", "a", 1_800_000_000),
    "cardio/codes/1800000000.json": keys.KeptCodes("cardio", 1_800_000_000),
    "cardio/approvals/risk/codes.0001.json": keys.ApprovedCodes("cardio.risk", 1),
    "cardio/approvals/risk/labels.json": keys.ApprovedLabels("cardio.risk"),
    "cardio/approvals/risk/reading.json": keys.ApprovedReading("cardio.risk"),
    "readmission/decisions/reading.json": keys.FirstReading("readmission"),
    "readmission/decisions/labelled-numbers.json": keys.LabelledNumbers("readmission"),
    "cardio/dictionaries/0002.json": keys.KeptDictionary("cardio", 2),
    "cardio/offers/births.0002.json": keys.KeptOffer("cardio", "births", 2),
    "cardio/approvals/risk/table.0001.json": keys.TableApproval("cardio.risk", 1),
    "cardio/approvals/risk/table.0001.file.json": keys.ApprovedDeclarations("cardio.risk", 1),
    "cardio/decisions/risk/table.file.json": keys.ReleasedDeclarations("cardio.risk"),
    "cardio/decisions/risk/table.0001.json": keys.SeenTable("cardio.risk", 1),
    "cardio/decisions/risk/table.json": keys.ReleasedTable("cardio.risk"),
    "cardio/public/risk/attendance/000007.json": keys.Attendance("cardio.risk", 7),
    "cardio/updates/north/risk/probe-.start-000007.unmask.json": keys.Announcement("cardio.risk", "north", 7),
    "cardio/public/risk/turnout.json": keys.Turnout("cardio.risk"),
    "cardio/rounds/risk/000007/discarded.json": keys.Discarded("cardio.risk", 7),
    "cardio/rounds/risk/000007/clock.000012.json": keys.ClockReading("cardio.risk", 7, 12),
    "cardio/decisions/risk/clock.000012.json": keys.ExpiryReading("cardio.risk", 12),
    "cardio/installed/000012.json": keys.Installed("cardio", 12),
}


@pytest.mark.parametrize("text", EXAMPLES)
def test_keys_match_the_specification(text: str) -> None:
    assert str(EXAMPLES[text]) == text
    assert keys.parse(text) == EXAMPLES[text]


def test_cases_cover_every_key_kind() -> None:
    kinds = set(Key.__args__)
    assert set(KINDS) == kinds
    assert {type(key) for key in EXAMPLES.values()} == kinds


@pytest.mark.lengthy
@given(any_key)
@example(keys.LedgerEntry("inbox", 7))
@example(keys.LedgerEntry("public", 7))
@example(keys.Answer("ledgers", "ledger", 0))
def test_a_key_parses_back_to_itself_and_to_no_other_kind(key: Key) -> None:
    parsed = keys.parse(str(key))
    assert parsed == key
    assert type(parsed) is type(key)
    assert is_key(str(key))


@given(st.integers(0, 999_999), st.integers(0, 999_999))
def test_keys_sort_as_their_rounds_do(one: int, other: int) -> None:
    key_sorts_first = str(keys.Model("f", one)) < str(keys.Model("f", other))
    round_is_earlier = one < other
    assert key_sorts_first == round_is_earlier


@given(any_key)
def test_keys_start_with_their_listing_prefix(key: Key) -> None:
    text = str(key)
    match key:
        case keys.Model(federation, _):
            assert text.startswith(keys.models(federation))
        case keys.Receipt(federation, round_, _):
            assert text.startswith(keys.receipts(federation, round_))
        case keys.Attempt(federation, round_, _):
            assert text.startswith(keys.attempts(federation, round_))
        case keys.Checkpoint(federation, round_, _):
            assert text.startswith(keys.checkpoints(federation, round_))
        case keys.LedgerEntry(dataset, _):
            assert text.startswith(keys.ledger(dataset))
        case _:
            # No other key may appear in these listings. A key without a federation or round gets arbitrary ones.
            federation = getattr(key, "federation", "any")
            round_ = getattr(key, "round", 0)
            assert not text.startswith(keys.models(federation))
            assert not text.startswith(keys.receipts(federation, round_))
            assert not text.startswith(keys.attempts(federation, round_))


def test_a_federation_cannot_be_mistaken_for_the_ledger() -> None:
    for text in ("ledger/public/federation.json", "ledger/public/models/000000.safetensors"):
        assert keys.parse(text) is None
    assert keys.parse("ledger/inbox/000007.json") == keys.LedgerEntry("inbox", 7)
    assert keys.parse("ledger-2/inbox/000007.json") == keys.Ticket("ledger-2", 7)


BAD_IDENTIFIERS = [
    "", "-", "-a", "a-", "A", "aB", "a.b", ".", "..", "a_b", "a b", " a", "a ", "a\n", "\na", "a/b", "a\\b", "a\0", "é",
    "ａ", "٣", "a%2f", "a" * 64, "*", "~",
]  # fmt: skip


@pytest.mark.parametrize("name", BAD_IDENTIFIERS)
def test_invalid_identifier_does_not_parse(name: str) -> None:
    for text in (
        f"{name}/public/federation.json",
        f"{name}/rounds/000007/cohort.json",
        f"{name}/inbox/000007.json",
        f"f/updates/{name}/study/000007.safetensors",
        f"f/updates/client/{name}/000007.safetensors",
        f"f/rounds/000007/receipts/{name}.json",
        f"ledger/{name}/000012.json",
    ):
        assert keys.parse(text) is None, text


BAD_ROUNDS = [
    "",
    "7",
    "00007",
    "0000007",
    "-00007",
    "+00007",
    "00007a",
    "0x0007",
    "1e0005",
    " 00007",
    "00007\n",
    "٠٠٠٠٠٧",
]


@pytest.mark.parametrize("number", BAD_ROUNDS)
def test_invalid_round_does_not_parse(number: str) -> None:
    for text in EXAMPLES:
        changed = text.replace("000007", number).replace("000012", number)
        if changed != text:
            assert keys.parse(changed) is None, changed


@pytest.mark.parametrize("text", EXAMPLES)
def test_near_misses_do_not_parse(text: str) -> None:
    _, _, without_first_folder = text.partition("/")
    for changed in (
        text + "\n",
        "\n" + text,
        text + " ",
        " " + text,
        text + "/",
        "/" + text,
        "./" + text,
        "../" + text,
        "x/" + text,
        text + ".json",
        text + ".tmp",
        text + "\0",
        text.upper(),
        text.capitalize(),
        text.replace("/", "//", 1),
        text.replace("/", "/./", 1),
        text.replace("/", "/../", 1),
        text.replace("/", "\\"),
        text.replace(".", "_"),
        text.replace(".", "x"),
        text[:-1] + text[-1].upper(),
        text.replace("/", "\u2215"),
        text.replace("/", "%2F"),
        text[:-1],
        without_first_folder,
    ):
        assert keys.parse(changed) is None, changed


@given(st.sampled_from(sorted(EXAMPLES)), st.data())
def test_edited_key_round_trips_or_does_not_parse(text: str, data: st.DataObject) -> None:
    """After a small edit, a key either fails to parse or is formatted to exactly the edited text."""
    position = data.draw(st.integers(0, len(text)))
    inserted = data.draw(st.text(max_size=2))
    removed = data.draw(st.integers(0, 1))
    before = text[:position]
    after = text[position + removed :]
    changed = before + inserted + after
    parsed = keys.parse(changed)
    assert parsed is None or str(parsed) == changed


@given(st.text(max_size=60))
def test_any_text_round_trips_or_does_not_parse(text: str) -> None:
    parsed = keys.parse(text)
    assert parsed is None or str(parsed) == text
