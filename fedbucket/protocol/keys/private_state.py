"""The keys in a client's private state: its ledgers, releases and training progress."""

from dataclasses import dataclass

from fedbucket.protocol.keys.patterns import BaseKey

LEDGERS = "ledger/"


@dataclass(frozen=True, order=True)
class Agreed(BaseKey):
    """The digest of the settings that the client has accepted. It refuses other settings under the same name."""

    pattern = "{federation}/agreed.json"
    federation: str


@dataclass(frozen=True, order=True)
class LabelledNumbers(BaseKey):
    """A mark that the client has read an SPSS or Stata file by its labels since the study's first round."""

    pattern = "{federation}/decisions/labelled-numbers.json"
    federation: str


@dataclass(frozen=True, order=True)
class FirstReading(BaseKey):
    """The `reading_version` with which the client has read its table since the study's first round."""

    pattern = "{federation}/decisions/reading.json"
    federation: str


@dataclass(frozen=True, order=True)
class Release(BaseKey):
    """The bytes of a client's answer to a round (an update or a withdrawal), stored before they are uploaded.

    In the key, `withdrawn` becomes the file's suffix: "safetensors" or "withdrawn.json".
    """

    pattern = "{federation}/releases/{round:06d}.{withdrawn}"
    federation: str
    round: int
    withdrawn: bool = False


@dataclass(frozen=True, order=True)
class Unmasked(BaseKey):
    """The set of updates whose sum the client has helped to unmask. It does so for only one set per round."""

    pattern = "{federation}/unmasked/{round:06d}.json"
    federation: str
    round: int


@dataclass(frozen=True, order=True)
class Fetched(BaseKey):
    """The global model that `fedbucket client fetch` has handed out for a round."""

    pattern = "{federation}/fetched/{round:06d}.json"
    federation: str
    round: int


@dataclass(frozen=True, order=True)
class Comparison(BaseKey):
    """The result of comparing the client's examples with a round's global model."""

    pattern = "{federation}/comparisons/{round:06d}.json"
    federation: str
    round: int


@dataclass(frozen=True, order=True)
class Attempt(BaseKey):
    """The `number`-th marker, from 0, that training for a round has started."""

    pattern = "{federation}/attempts/{round:06d}/{number:04d}.json"
    federation: str
    round: int
    number: int


@dataclass(frozen=True, order=True)
class Checkpoint(BaseKey):
    """The `number`-th checkpoint, from 0, of the training for a round."""

    pattern = "{federation}/checkpoints/{round:06d}/{number:04d}.safetensors"
    federation: str
    round: int
    number: int


@dataclass(frozen=True, order=True)
class Embeddings(BaseKey):
    """The `number`-th part, from 0, of the cached embeddings. They are stored and deleted with the checkpoints."""

    pattern = "{federation}/checkpoints/embeddings/{number:06d}.safetensors"
    federation: str
    number: int


@dataclass(frozen=True, order=True)
class ImageDigests(BaseKey):
    """The `number`-th part, from 0, of the cached image digests. They are stored and deleted with the checkpoints."""

    pattern = "{federation}/checkpoints/digests/{number:06d}.safetensors"
    federation: str
    number: int


@dataclass(frozen=True, order=True)
class LedgerEntry(BaseKey):
    """The `number`-th entry of a data set's privacy ledger, which all federations share.

    `dataset` may also be the name that `masking_ledger_name` returns.
    """

    pattern = "ledger/{dataset}/{number:06d}.json"
    dataset: str
    number: int


@dataclass(frozen=True, order=True)
class WithoutDp(BaseKey):
    """A note beside a ledger: the federation or study `name` has used the data set without differential privacy."""

    pattern = "ledger/{dataset}.notes/{name}.without-dp.json"
    dataset: str
    name: str


@dataclass(frozen=True, order=True)
class OpenMetrics(BaseKey):
    """A note beside a ledger: an update to the private federation `name` has carried metrics without noise."""

    pattern = "ledger/{dataset}.notes/{name}.open-metrics.json"
    dataset: str
    name: str


@dataclass(frozen=True, order=True)
class DisjointSets(BaseKey):
    """A note beside a ledger: the study `name` keeps its training rows and evaluation rows disjoint."""

    pattern = "ledger/{dataset}.notes/{name}.disjoint-sets.json"
    dataset: str
    name: str


@dataclass(frozen=True, order=True)
class SharedNoise(BaseKey):
    """A note beside a ledger: how many clients share the noise in the study with these settings.

    Only a study whose rounds sample rows has this note.
    """

    pattern = "ledger/{dataset}.notes/{settings_sha256}.shared-noise.json"
    dataset: str
    settings_sha256: str


PrivateStateKey = (
    Agreed
    | LabelledNumbers
    | FirstReading
    | Release
    | Unmasked
    | Fetched
    | Comparison
    | Attempt
    | Checkpoint
    | Embeddings
    | ImageDigests
    | LedgerEntry
    | WithoutDp
    | OpenMetrics
    | DisjointSets
    | SharedNoise
)


def attempts(federation: str, round_: int) -> str:
    """The prefix of all attempts to train for a round."""
    return Attempt.prefix(federation=federation, round=round_)


def checkpoints(federation: str, round_: int) -> str:
    """The prefix of all checkpoints of a round."""
    return Checkpoint.prefix(federation=federation, round=round_)


def working_files(federation: str) -> str:
    """The prefix of a federation's checkpoints and embeddings, which are derived from rows without noise."""
    return Checkpoint.prefix(federation=federation)


def releases(federation: str) -> str:
    """The prefix of all releases to a federation."""
    return Release.prefix(federation=federation)


def unmasked(federation: str) -> str:
    """The prefix of a federation's `Unmasked` records."""
    return Unmasked.prefix(federation=federation)


def ledger(dataset: str) -> str:
    """The prefix of a data set's privacy ledger."""
    return LedgerEntry.prefix(dataset=dataset)


def masking_ledger_name(federation: str) -> str:
    """Return the ledger name for a federation with secure aggregation but no DP. No data set can have this name.

    That ledger has no privacy costs. It records the sets of updates whose sums the client has helped to unmask.
    """
    return f"{federation}.masks"
