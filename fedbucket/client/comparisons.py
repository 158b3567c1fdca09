"""A site's records of comparing its examples with the global model. They have no noise, and stay in private state."""

from collections.abc import Sequence
from typing import Literal

from pydantic import Field

from fedbucket.client.private_state import open_state
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.stores import Store

Topic = Literal["scale", "missing", "labels", "failure"]

_REMEDIES: dict[Topic, str] = {
    "scale": "This site or another may use other units.",
    "missing": "Check how this site reads them.",
    "labels": "This site or another may code them differently.",
    "failure": "Training is not affected, but other units or labels may go unnoticed.",
}


class ComparisonRecord(Document):
    """One comparison with the global model of a round.

    Attributes:
        scores: the model's accuracy after the best renumbering, or its AUC for each reversed outcome.
        suspects: the classes or outcomes that look wrong. A later comparison must confirm them.
        findings: the sentences of the new warnings.
    """

    round: int
    scores: dict[str, float] = Field(default_factory=dict)
    suspects: tuple[int, ...] = ()
    findings: dict[Topic, str] = Field(default_factory=dict)


def read_comparisons(state: Store, study: str, known: Sequence[ComparisonRecord] = ()) -> list[ComparisonRecord]:
    """Return a study's records in the order of their rounds. The `known` ones are included, and not read again."""
    records = {record.round: record for record in known}
    for key in list_keys(state, keys.Comparison.prefix(federation=study), keys.Comparison):
        if key.round not in records:
            records[key.round] = ComparisonRecord.from_bytes(state.read(str(key)), str(key))
    return [records[number] for number in sorted(records)]


def warn_of_findings(records: Sequence[ComparisonRecord], advice: str = "") -> list[Notice]:
    """Return one warning for each topic, from the first record that has it."""
    notices: dict[Topic, Notice] = {}
    for record in records:
        for topic, finding in record.findings.items():
            sentence = f"In round {record.round + 1}, {finding}."
            if topic == "failure":  # which is no reason to stop the study
                notices.setdefault(topic, Notice("data-unchecked", sentence, _REMEDIES[topic]))
            else:
                notices.setdefault(topic, Notice("prepared-differently", sentence, _REMEDIES[topic], advice))
    return list(notices.values())


def advise_on_stopping(study: str) -> str:
    """Return what a site can do about a finding while the study runs."""
    leaving = ", or leave it with `fedbucket withdraw`" if keys.consortium_of(study) else ""
    return (
        "Only this site sees this warning, and it keeps answering. To stop the study, ask the coordinator to run "
        f"`fedbucket stop`{leaving}. No privacy guarantee covers your reaction."
    )


def read_own_warnings(client: ClientSettings, study: str, *, is_running: bool) -> list[Notice]:
    """Return the warnings in a site's private state, or a note if this user cannot read them."""
    if client.state is None:
        return []
    try:
        records = read_comparisons(open_state(client.state, client.identity), study)
    except (FedbucketError, OSError, ImportError) as error:
        return [Notice("data-remark", f"This site's comparisons with the global model cannot be read: {error}")]
    return warn_of_findings(records, advise_on_stopping(study) if is_running else "")
