"""The questions that `fedbucket new` asks before a guess would erase a value, merge or drop rows, or invert an effect.

Only whoever drafts a study is asked. The evidence has no noise, so it is never stored, and no site asks a question.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from fedbucket.protocol import shell
from fedbucket.protocol.errors import OpenQuestions
from fedbucket.wording import count


class Answer(NamedTuple):
    """One answer, and the value that it gives a field of the request. `codes` go with the column of `missing`."""

    meaning: str
    field: str | None = None  # None if the files must change
    value: str = ""
    codes: tuple[str, ...] = ()

    def as_flag(self) -> str:
        """Return the answer as an option of the command."""
        value = f"{self.value}={','.join(self.codes)}" if self.field == "missing" else self.value
        return f"--{'same-unit' if self.field == 'same_units' else self.field} {shell.quote(value)}"

    def as_argument(self) -> str:
        """Return the answer as an argument of `fedbucket.new`."""
        values = {"missing": {self.value: list(self.codes)}, "same_units": [self.value]}
        return f"{self.field}={values.get(str(self.field), self.value)!r}"


class Question(NamedTuple):
    """A question about one column. Its text gives the evidence, and its first answer is the likelier one."""

    column: str
    text: str
    answers: Sequence[Answer]

    def list_answers(self, spell: Callable[[Answer], str]) -> list[str]:
        """Return a line for each answer, with the option that `spell` writes."""
        return [
            answer.meaning + ("" if index else " (likelier)") + (f": {spell(answer)}" if answer.field else "")
            for index, answer in enumerate(self.answers)
        ]


def stop_for(questions: Sequence[Question], spell: Callable[[Answer], str] = Answer.as_flag) -> OpenQuestions:
    """Return the error that lists these questions, with the option that `spell` writes for each answer."""
    field = next(answer.field for answer in questions[0].answers if answer.field)
    parts = ["\n  ".join([question.text, *question.list_answers(spell)]) for question in questions]
    message = "\n\n".join([f"the draft needs your answer to {count(len(parts), 'question')}.", *parts])
    return OpenQuestions(field, " ".join(question.text for question in questions), questions, message)
