"""Ask the open questions of `fedbucket new` at a terminal."""

import click

from fedbucket.protocol.errors import FedbucketError, OpenQuestions
from fedbucket.protocol.visible import escape_invisible
from fedbucket.studies.propose.preparation import FromDictionary, FromFiles, PreparedStudy, prepare_study
from fedbucket.studies.propose.study_plan import StudyRequest
from fedbucket.table_models.proposals.request import ModelRequest, Scope, apply_answer
from fedbucket.tables.schema.questions import Answer, Question
from fedbucket.ui.cli.terminal import is_interactive


def prepare_asking(
    basis: FromFiles | FromDictionary, request: ModelRequest, scope: Scope, masked: bool | None
) -> tuple[PreparedStudy, ModelRequest]:
    """Return the study, and the request with the user's answers. Without a terminal, OpenQuestions is raised."""
    while True:
        try:
            return prepare_study(basis, StudyRequest(analysis=request, scope=scope, masked=masked)), request
        except OpenQuestions as stop:
            if not is_interactive():
                raise
            questions = stop.questions
        for question in questions:
            request, scope = apply_answer(request, scope, _prompt(question))


def _prompt(question: Question) -> Answer:
    lines = [f"  {number}  {line}" for number, line in enumerate(question.list_answers(Answer.as_flag), start=1)]
    click.echo(escape_invisible("\n".join([question.text, *lines])))
    choices = {str(number): answer for number, answer in enumerate(question.answers, start=1)}
    choices |= {answer.meaning.partition(",")[0]: answer for answer in question.answers}
    answer = choices[click.prompt("Answer", "1", type=click.Choice(choices, case_sensitive=False), show_choices=False)]
    click.echo()
    if answer.field is None:
        raise FedbucketError(f"nothing was written: convert {question.column!r} to one unit, and repeat the command")
    return answer
