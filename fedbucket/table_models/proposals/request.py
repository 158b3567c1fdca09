"""The interface by which a kind of model proposes a study, from data files or from an agreed schema.

A *request* holds the user's choices for a new study, and turns them into the `[table]` section of its settings. A
request that cannot be met raises `RequestError`. The error names the request's fields, not command-line flags.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import Any, ClassVar, Self

from fedbucket.learners.kinds import kind_named, kind_of
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.settings.tables.rules import rules_of
from fedbucket.table_models.proposals.options import FindModel, Option
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.tables.dictionaries.entries import Dictionary
from fedbucket.tables.formats.normalising import match_name
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.schema.column_options import match_leading_name, split_level
from fedbucket.tables.schema.proposal import SchemaProposal
from fedbucket.tables.schema.questions import Answer
from fedbucket.tables.schema.sites import Sites


@dataclass(frozen=True)
class Scope:
    """The part of a request that all kinds share: the outcome, the rows, the privacy, and the labels of the results.

    Attributes:
        target: the outcome's column. None keeps the schema's target, or guesses a target from the files. The form
            COLUMN=LEVEL also names the event.
        person: the column that identifies a person. None detects such a column, and "" means that there is none. A
            study from a schema keeps the schema's person column.
        include: inclusion criteria, such as `age >= 18`. None keeps the schema's criteria.
        is_private: whether the study has differential privacy.
        labels, units: display names and units, by column. Columns that are not listed stay unchanged.
        noun: what results call one row, such as "patient" or "child/children".
        event_level: which of the target's two levels is the event. `matched_with` takes it from `target`.
        columns: the only inputs to take from files, for a kind whose request does not list them; None for all.
        task: "classification" or "regression". None guesses the task from the target's values in the files.
        lists_all_columns: whether a program has listed every column as an input, so that the list overrules no guess
            about identifiers.
        same_units: the columns that all sites are confirmed to have in one unit, however much their values differ.
        missing: pairs of a column and all its codes for a missing value. No codes are guessed for such a column.
    """

    target: str | None = None
    person: str | None = None
    include: Sequence[str] | None = None
    is_private: bool = True
    labels: Mapping[str, str] = field(default_factory=dict)
    units: Mapping[str, str] = field(default_factory=dict)
    noun: str | None = None
    event_level: str | None = None
    columns: Sequence[str] | None = None
    task: str | None = None
    lists_all_columns: bool = False
    same_units: Sequence[str] = ()
    missing: Sequence[tuple[str, Sequence[str]]] = ()

    def matched_with(self, names: Collection[str]) -> "Scope":
        """Return the scope with its columns spelled as in `names`."""
        target = None
        level = None
        if self.target:
            target, level = split_level(match_leading_name(self.target, names), names)
        include = self.include
        if include:
            include = [match_leading_name(condition.strip(), names) for condition in include]
        return replace(
            self,
            target=target,
            event_level=self.event_level if level is None else level,
            person=match_name(self.person, names) if self.person else self.person,
            include=include,
            labels={match_name(name, names): label for name, label in self.labels.items()},
            units={match_name(name, names): unit for name, unit in self.units.items()},
            same_units=[match_name(name, names) for name in self.same_units],
            missing=list(self._match_missing(names).items()),
        )

    def _match_missing(self, names: Collection[str]) -> dict[str, Sequence[str]]:
        matched: dict[str, Sequence[str]] = {}
        for written, codes in self.missing:
            name = match_name(written, names)
            if name not in names:
                raise RequestError("missing", f"expected a column that all sites have, got {written!r}")
            earlier = matched.setdefault(name, codes)
            if set(earlier) != set(codes):
                raise RequestError("missing", f"expected one list for {name!r}, got {[*earlier]} and {[*codes]}")
        return matched


class ModelRequest:
    """A request for one kind of study. A subclass is a frozen dataclass, and is registered in `kinds.REQUESTS`.

    Attributes:
        title: the heading of its options in a command's help.
        options: the options that it adds to `fedbucket new`.
        study_options: the options that it adds to `fedbucket start`.
        examples: example options for the help of `new`, by their description, such as
            {"Classify texts": "--text note --target diagnosis"}.
        reads_images: whether a site's data may be a folder of images.
        describes_columns: whether the study only describes its columns, so that any of them may be an outcome.
    """

    title: ClassVar[str] = ""
    options: ClassVar[Sequence[Option]] = ()
    study_options: ClassVar[Sequence[Option]] = ()
    examples: ClassVar[Mapping[str, str]] = {}
    reads_images: ClassVar[bool] = False
    describes_columns: ClassVar[bool] = False

    @classmethod
    def from_options(cls, model: str | None, values: Mapping[str, Any], find_model: FindModel) -> Self:
        """Return the request that a command's options ask for.

        Args:
            model: the value of `--model`.
            values: the value of each given option, by the option's `field`.
            find_model: returns the fitted model of a run, a file or a study that an option names.
        """
        return cls(**values)

    @property
    def wants_privacy(self) -> bool:
        """False if the request itself turns differential privacy off."""
        return True

    @property
    def names_outcome(self) -> bool:
        """Whether the request itself says which column is the outcome, so that none is guessed.

        For example, a survival request does so with `--event died=yes`.
        """
        return False

    @property
    def only_inputs(self) -> Sequence[str] | None:
        """The only input columns to take from the files, like `Scope.columns`; None for all."""
        return None

    @property
    def lists_terms(self) -> bool:
        """Whether options list all of the model's terms, although other columns may serve the proposal's checks."""
        return False

    def list_variables(self, names: Collection[str]) -> list[str | None]:
        """Return the columns among `names` to which options give a role, other than being in `only_inputs`.

        They are not taken for identifiers. An option that is not set may be listed as None.
        """
        return []

    def check(self, scope: Scope) -> None:
        """Raise RequestError if fields contradict each other, before any data are read."""

    def propose_from_files(self, sites: Sites, scope: Scope) -> SchemaProposal:
        """Return the `[table]` for the sites' files, with remarks on columns. The caller adds criteria and labels.

        Raises:
            RequestError: a field does not fit the files.
            TaskError: a file is not a table, or there is nothing to learn from it.
        """
        raise RequestError("model", "this kind of study is derived from an agreed schema, not from files")

    def propose_from_schema(self, schema: Table, scope: Scope) -> Table:
        """Derive this study's `[table]` from another study's schema, without reading data; raises RequestError.

        `schema` already has the scope's criteria. `complete_draft` later adds defaults such as site effects.
        """
        raise RequestError("model", "this kind of study is proposed from data files, not from a schema")

    def propose_from_dictionary(self, dictionary: Dictionary, scope: Scope) -> SchemaProposal:
        """Return the `[table]` for a data dictionary's usable columns; raises RequestError.

        The caller adds criteria and labels. If the model needs a range that is unknown, the column gets a placeholder,
        and is listed in `learned`.
        """
        raise RequestError("dictionary", "this kind of study is proposed from data files")

    def adapt_to_roster(self, table: Table, examples: Mapping[str, int], is_private: bool) -> Table:
        """Return the table adapted to the clients. `examples` has each client's declared rows.

        For example, a regression with site effects lists the clients' ids in `site_effects`.
        """
        return table

    def count_rounds(self, table: Table, is_private: bool) -> int:
        """Return the number of rounds for the new study's setting `rounds`."""
        return rules_of(table).fixed_rounds(table) or kind_named(table.model).default_rounds

    @property
    def files(self) -> dict[str, bytes]:
        """The contents of the files to write beside federation.toml, by name.

        For example, a validation study writes the model to validate as "validated.safetensors".
        """
        return {}

    def expect_event_rate(self, proposal: SchemaProposal) -> float | None:
        """Return the share of rows with the outcome that a forecast should assume. It is never stored in settings.

        By default, that is the share of the rarer of two classes, or of the median one of more.
        """
        class_rows = [rows for rows in proposal.class_rows if rows]
        if len(class_rows) < 2:
            return None
        return median_low(class_rows) / sum(class_rows)

    def rehearse(self, settings: FederationSettings, sources: Mapping[str, Source]) -> Forecast:
        """Try the study on each client's file, in memory. The forecast has no noise, so it must never be stored."""
        return Forecast()

    def describe(self, settings: FederationSettings) -> Iterator[str]:
        """Yield a phrase that names the proposed study, and then any further lines for `new` to print.

        Notices are not included. They come from `ModelKind.describe`.
        """
        yield kind_of(settings).describe().model

    @classmethod
    def suggest_purpose(cls, study: str) -> str | None:
        """Suggest a purpose for a study that is derived from the earlier `study` (see `Option.names_study`)."""
        return None

    @classmethod
    def complete_draft(cls, content: dict[str, Any], examples: Mapping[str, Any], changed: Collection[str]) -> None:
        """Add this kind's defaults to `content`, the unvalidated settings of a consortium's study, in place.

        For example, a baseline table without noise gives each category a level for its missing values.

        Args:
            examples: the number of rows that each client declares.
            changed: the paths of the settings that the user has set.
        """

    @classmethod
    def needs_all_clients(cls, content: Mapping[str, Any]) -> bool:
        """Return whether a study with these unvalidated settings should have every client in its quorum.

        For example, a regression without noise should, so that it equals a fit on the pooled rows of all sites.
        """
        return False


def apply_answer(request: ModelRequest, scope: Scope, answer: Answer) -> tuple[ModelRequest, Scope]:
    """Return the request and the scope as if the answer had been given as an option."""
    lists = {"missing": (*scope.missing, (answer.value, answer.codes)), "same_units": (*scope.same_units, answer.value)}
    change: dict[str, Any] = {str(answer.field): lists.get(str(answer.field), answer.value)}
    if answer.field in vars(scope):
        return request, replace(scope, **change)
    return replace(request, **change), scope  # type: ignore[type-var]
