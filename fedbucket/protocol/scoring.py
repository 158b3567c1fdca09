"""The scoring rounds of `metrics.private_score`: the cells of an update, and the totals that the models carry.

A scoring round takes no step. Each held-out example adds a vector of norm at most 1 to the update's statistics
(`networks.tasks.score_vectors`). The coordinator chooses only the weights and the edges of the bins of risk.
"""

from collections.abc import Mapping
from typing import Annotated

from pydantic import Field

from fedbucket.protocol.documents import Document
from fedbucket.protocol.errors import InvalidDocument, PrivacyError
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.fields import Count, Positive
from fedbucket.protocol.settings.private_score import SCORING_ROUNDS, count_training_rounds
from fedbucket.protocol.weights.layout import Layout

SCORE = "score"  # model metadata: `ScoreRecord` as JSON
MAX_EDGES = 31
CLASS_CELLS = 64  # class c is counted in cell c mod 64

# The cells of a vector. With `metrics.scores`, it ends after one cell for each score and then `find_clamped_cells`.
FAILED = 0
COUNT = 1
FIRST_SCORE = 2
CLASSES = slice(FIRST_SCORE + 1, FIRST_SCORE + 1 + CLASS_CELLS)
RISK_BINS = slice(CLASSES.stop, CLASSES.stop + 2 * (MAX_EDGES + 1))
RISK_OFFSET = RISK_BINS.stop


class ScoredRound(Document):
    """The noised total of one round, divided by the sampling probability, and the number of sites in it."""

    sums: tuple[float, ...]
    noise_sd: Positive
    sites: Count


class ScoreRecord(Document):
    """The scoring rounds so far that were not void. The first has fixed bins of risk, and the others have `edges`."""

    rounds: Annotated[tuple[ScoredRound, ...], Field(max_length=SCORING_ROUNDS)] = ()
    edges: Annotated[tuple[Annotated[float, Field(gt=0, lt=1)], ...], Field(max_length=MAX_EDGES)] = ()


def find_clamped_cells(own_scores: int) -> range:
    """Return the cells that flag a value outside [0, 1], one for each name in `metrics.scores`."""
    return range(FIRST_SCORE + own_scores, FIRST_SCORE + 2 * own_scores)


def count_score_cells(settings: FederationSettings) -> int:
    """Return the size of an example's vector."""
    if settings.metrics.scores:
        return find_clamped_cells(len(settings.metrics.scores)).stop
    return RISK_OFFSET + 1


def is_scoring_round(settings: FederationSettings, model: Layout) -> bool:
    """Return whether the round that starts from `model` scores it; raises PrivacyError."""
    if not settings.metrics.private_score:
        return False
    try:
        return int(model.metadata.get("round", "0")) >= count_training_rounds(settings)
    except ValueError as error:
        raise PrivacyError(f"the global model of {settings.name} has no round number: ask the coordinator") from error


def read_score_record(settings: FederationSettings, metadata: Mapping[str, str]) -> ScoreRecord:
    """Return the record in a global model's metadata, which is empty at first; raises InvalidDocument."""
    source = f"the score in the global model of {settings.name}"
    record = ScoreRecord.from_bytes(metadata.get(SCORE, "{}").encode(), source)
    cells = count_score_cells(settings)
    if any(len(scored.sums) != cells for scored in record.rounds):
        raise InvalidDocument(f"{source}: expected {cells} sums per round: ask the coordinator")
    return record
