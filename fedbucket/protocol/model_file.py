"""The global model of a table learner as a safetensors file. It is complete: scoring needs nothing else."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from fedbucket.protocol.absences import Absences, MissingSites, parse_absences
from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.outsiders import LARGEST_SITE, parse_outsiders
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.privacy.rounding import format_spent
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.settings.tables.table_conflicts import find_conflicts
from fedbucket.protocol.sums import FIT, State
from fedbucket.protocol.weights import layout

SUM_DIGEST = "sum_sha256"  # metadata: the digest of the last round's total, as little-endian float64
TABLE = "table"  # metadata: the agreed schema, as JSON
PRIVACY = "privacy"  # metadata: the privacy statement
PERSONALIZED = "personalized"  # metadata: the client to whose rows the model was adapted, without noise
# Stored in personalised models, which are recognised by this exact text.
NOT_COVERED = (
    "NOT covered by differential privacy: this model was personalised on one client's rows without noise. "
    "Protect it like those rows"
)

# The privacy statement is stored with one phrase and shown with another. The stored phrase cannot change, because a
# repeated `fedbucket start` must reproduce the initial model byte for byte, in any version.
_STORED_PHRASE = "if masks fail"
_SHOWN_PHRASE = "if secure aggregation fails"
_UNMASKED_EPSILON = re.compile(rf"(?<={_SHOWN_PHRASE}, ε = )\d+(\.\d+)?(e[+-]\d+)?")


@dataclass(frozen=True)
class TableModelFile:
    """The content of a table model's file.

    Attributes:
        table: the agreed schema, with the class names.
        state: the tensors.
        privacy: the privacy statement.
        is_personalized: whether the model was adapted to one client's rows. Such a model has no evaluation.
        has_moved: whether training has changed the initial weights. The file does not record this, so the caller that
            knows the run sets it.
        personalized_for: the client that adapted the model; None for a global model.
        absences: how many rounds each client has missed.
        missing_by_kind: the clients that the last completed round of each kind lacked. The file does not record this
            either, so a caller with the bucket sets it.
        outsiders: the members that the study started without.
        largest_site: the largest of the other members, if there are outsiders.
    """

    table: Table
    state: State
    privacy: str
    is_personalized: bool = False
    has_moved: bool = True
    personalized_for: str | None = None
    absences: Absences = field(default_factory=Absences)
    missing_by_kind: Mapping[str, MissingSites | None] = field(default_factory=dict)
    outsiders: tuple[str, ...] = ()
    largest_site: str | None = None

    def find_missing(self, kind: str) -> MissingSites | None:
        """Return the clients that the last completed round of a kind lacked, or may have lacked; None if it had all.

        `FIT` stands for all rounds that determine the result.
        """
        if kind in self.missing_by_kind:
            return self.missing_by_kind[kind]
        return self.absences.find_missing("fitting" if kind == FIT else "other")


def model_file(settings: FederationSettings, state: State, metadata: Mapping[str, str]) -> bytes:
    """Return the file with the tensors `state`, the protocol's `metadata`, the schema and the privacy statement."""
    assert settings.table is not None, "only a table model has such a file"
    statement = str(privacy_statement(settings))
    unmasked_epsilon = epsilon_if_masks_fail(settings)
    if unmasked_epsilon is not None:  # its stored digits cannot change either
        statement = _UNMASKED_EPSILON.sub(f"{unmasked_epsilon:.4g}", statement, count=1)
    statement = statement.replace(_SHOWN_PHRASE, _STORED_PHRASE)
    defaults = {TABLE: settings.table.to_bytes().decode(), PRIVACY: statement}
    return layout.dump(state, {**defaults, **metadata})


def read_model_file(data: bytes, source: str) -> TableModelFile | None:
    """Return the content of a model file; None for one without a schema, such as a PyTorch task's.

    Raises:
        InvalidTensorFile, InvalidDocument: the file is damaged.
    """
    metadata = layout.layout_of(data).metadata
    if TABLE not in metadata:
        return None
    table = Table.from_bytes(metadata[TABLE].encode(), source)
    mistakes = list(find_conflicts(table))
    if mistakes:
        raise InvalidTensorFile(f"{source}: its schema is not valid: {'; '.join(mistakes)}")
    privacy = metadata.get(PRIVACY, "").replace(_STORED_PHRASE, _SHOWN_PHRASE)
    privacy = _UNMASKED_EPSILON.sub(lambda stored: format_spent(float(stored[0])), privacy, count=1)
    client = metadata.get(PERSONALIZED)
    return TableModelFile(
        table,
        layout.load(data),
        privacy,
        is_personalized=client is not None,
        personalized_for=client,
        absences=parse_absences(metadata, source) or Absences(),
        outsiders=parse_outsiders(metadata),
        largest_site=metadata.get(LARGEST_SITE),
    )
