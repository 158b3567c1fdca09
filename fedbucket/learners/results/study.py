"""A study's result in the form that the terminal, the report, the console and the exports all render."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from fedbucket.learners.results.exhibits import Exhibit, Table
from fedbucket.learners.results.flow import Flow
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.privacy import Privacy
from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.protocol.notices import Notice, list_warning_texts


class Answer(NamedTuple):
    """A study's main finding as one sentence in three parts. The middle part, `key`, is emphasised."""

    before: str
    key: str = ""
    after: str = ""

    def __str__(self) -> str:
        return self.before + self.key + self.after


@dataclass(frozen=True)
class ModelComparison:
    """The table that compares the federated model with its baselines, and the sentences that go with it.

    Attributes:
        verdict: the sentences on the significant differences, in the order of the table's rows.
        lead: the index of the sentence that stands for the result.
        figures: a clause with the scores behind that sentence, for an output that lacks the table.
        findings: the sentences on what the study itself released, such as its private score.
    """

    table: Table
    verdict: tuple[Answer, ...]
    figures: str = ""
    findings: tuple[str, ...] = ()
    lead: int = 0

    @property
    def answer(self) -> Answer:
        """The verdict's leading sentence with its figures, which can be read without the table."""
        leading = self.verdict[self.lead]
        if not self.figures:
            return leading
        return leading._replace(after=f"{leading.after.removesuffix('.')}; {self.figures}.")


@dataclass(frozen=True)
class StudyResult:
    """A study's findings.

    Each kind of model sets the fields that are specific to it. `read_result` in `reports` sets the other fields.

    Attributes:
        title: what kind of result it is, such as "Odds ratios".
        answer: the main finding in one sentence; None if the study has no result.
        context: sentences below the answer.
        notices: everything that qualifies the answer. Outputs show them beside it.
        exhibits: the tables and figures for a paper. Without a `comparison`, a terminal shows the first table.
        details: further tables and figures, which a page shows in a collapsed section.
        methods: the sentences of the methods paragraph.
        estimates: the model's metrics on held-out rows, by which runs are compared.
        data: the exhibits' numbers, unrounded, with one table per CSV file.
        main_figures: the numbers behind the answer, if they are not in `estimates`. The table's first columns are
            `ESTIMATE_COLUMNS`.
        last_stage: the label of the flow diagram's last box, which counts the rows that the study used.
        released_answer: the answer from the study's released sums. It is set only if `answer` instead uses exact
            numbers, which only a local run can compute.
        subject: what a figure that stands alone must name, such as the model of a validation.
        is_made_up: whether the study was a rehearsal on made-up rows.
        comparison: set for a finished local run that scored its model. An output opens with it, in place of `answer`
            and `context`, which have the same sentences. Its table is also among the `exhibits`.
    """

    title: str
    answer: Answer | None = None
    context: tuple[str, ...] = ()
    notices: tuple[Notice, ...] = ()
    exhibits: tuple[Exhibit, ...] = ()
    details: tuple[Exhibit, ...] = ()
    methods: tuple[str, ...] = ()
    estimates: Mapping[str, Estimate] = field(default_factory=dict)
    data: tuple[DataTable, ...] = ()
    last_stage: str = "Analysed"
    flow: Flow | None = None
    privacy: Privacy | None = None
    released_answer: Answer | None = None
    main_figures: DataTable | None = None
    subject: str = ""
    is_made_up: bool = False
    comparison: ModelComparison | None = None

    def as_released(self) -> "StudyResult":
        """Return the result to publish. `released_answer` replaces the exact answer, which moves to `context`."""
        if self.released_answer is None:
            return self
        context = (str(self.answer), *self.context)
        return replace(self, answer=self.released_answer, context=context, released_answer=None)

    @property
    def warnings(self) -> tuple[str, ...]:
        """The texts of the notices, without those that are only informational."""
        return tuple(list_warning_texts(self.notices))

    def list_tables(self, with_details: bool = False) -> Iterator[Table]:
        """Yield the tables among the exhibits and then, if `with_details` is set, those among the details."""
        exhibits = (*self.exhibits, *self.details) if with_details else self.exhibits
        yield from (exhibit for exhibit in exhibits if isinstance(exhibit, Table))
