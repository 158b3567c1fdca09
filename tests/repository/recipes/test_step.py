"""The recipe for a protocol step: a key, a record, and an entry in `STEPS`.

A recipe is a procedure in the developer's guide. The test follows it in a temporary copy of the package.
"""

from pathlib import Path

import pytest

from tests.repository.recipes.copies import Copy

KEYS = "fedbucket/protocol/keys/federation.py"
RECORDS = "fedbucket/protocol/records.py"
ROUNDS = "aggregator/rounds.py"

KEY_CLASS = '''@dataclass(frozen=True, order=True)
class Question(BaseKey):
    """A made-up object that triggers a made-up step."""

    pattern = "{federation}/questions/{round:06d}.json"
    federation: str
    round: int


'''

RECORD_CLASS = '''class Question(Document):
    """`questions/R.json`."""

    federation: Identifier
    asked: str


'''

HANDLER = '''def answer(parent: Parent, key: keys.Question) -> None:
    """Write down the answer to a question."""
    question = records.Question.from_bytes(parent.store.read(str(key)), str(key))
    put(parent.store, f"{key.federation}/answers/{key.round}", question.asked.upper().encode())


'''

PROGRAM = """
from fedbucket.aggregator import rounds
from fedbucket.protocol import keys
from fedbucket.protocol.records import Question
from fedbucket.protocol.triggers.dispatch import Side, on_object
from fedbucket.protocol.triggers.events import from_gcs
from tests.support.federations.federation import Federation
from tests.support.settings import federation_settings

federation = Federation(federation_settings()).start()
key = str(keys.Question("orchard", 0))
federation.parent_bucket.create(key, Question(federation="orchard", asked="why").to_bytes())
side = Side(None, "gs://parent", lambda event: rounds.handle(federation.parent, event), lambda _: None)
headers = {"type": "google.cloud.storage.object.v1.finalized", "id": "1"}
body = {"bucket": "parent", "name": key, "generation": "1"}
on_object("gs", lambda: from_gcs(headers, body), lambda: rounds.STEPS, lambda: side)
print(federation.parent_bucket.read("orchard/answers/0").decode())
"""


@pytest.mark.lengthy
def test_new_step_needs_three_files(tmp_path: Path) -> None:
    copy = Copy(tmp_path)
    copy.edit(
        KEYS, ("FederationKey = (\n    Settings\n", f"{KEY_CLASS}FederationKey = (\n    Question\n    | Settings\n")
    )
    copy.edit(RECORDS, ("class Withdrawal(Document):", f"{RECORD_CLASS}class Withdrawal(Document):"))
    copy.edit(
        ROUNDS,
        ("def sweep(", f"{HANDLER}def sweep("),
        ("from fedbucket.protocol import keys\n", "from fedbucket.protocol import keys, records\n"),
        (
            "    keys.Model: Step(",
            '    keys.Question: Step("answer", lambda parent, key, _: answer(parent, key)),\n    keys.Model: Step(',
        ),
    )
    assert copy.touched == {KEYS, RECORDS, ROUNDS}
    assert copy.run(PROGRAM).strip() == "WHY"
