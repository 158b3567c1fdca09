"""Draft a study of a benchmark's tables, which are known to be correct."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

from fedbucket.protocol.errors import OpenQuestions
from fedbucket.studies.create.trial import write_federation
from fedbucket.studies.propose.preparation import FromFiles, PreparedStudy, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest
from fedbucket.table_models.proposals.prediction import PredictionRequest
from fedbucket.table_models.proposals.request import ModelRequest, Scope, apply_answer
from fedbucket.tables.schema.proposal import SchemaProposal


def answering[Draft](draft: Callable[[ModelRequest, Scope], Draft], request: ModelRequest, scope: Scope) -> Draft:
    """Return the draft, after giving each question the likeliest answer that needs no change to the files."""
    while True:
        try:
            return draft(request, scope)
        except OpenQuestions as stop:
            for question in stop.questions:
                answer = next(answer for answer in question.answers if answer.field)
                request, scope = apply_answer(request, scope, answer)


def prepare_answered(path: Path, files: list[Path], request: ModelRequest, scope: Scope) -> PreparedStudy:
    """Return what `new --from` prepares once its questions are answered."""

    def prepare(request: ModelRequest, scope: Scope) -> PreparedStudy:
        return prepare_study(FromFiles(path, files), StudyRequest(analysis=request, scope=scope))

    return answering(prepare, request, scope)


def write_default_study(path: Path, files: list[Path], scope: Scope, epsilon: float | None) -> SchemaProposal:
    """Write what `new --from` proposes once its questions are answered."""
    _, proposal = answering(partial(write_federation, path, files, epsilon=epsilon), PredictionRequest(), scope)
    return proposal
