"""The notices that `fedbucket new` prints about the target and the inputs of a prediction.

*Codes* are category labels such as diagnosis codes, which may be very numerous or look like numbers. An *amount* is a
target such as a cost, which is skewed and normally not negative.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterator
from itertools import chain

from fedbucket.protocol import shell
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.table_models.proposals.request import Scope
from fedbucket.tables.schema.calendar_years import FIRST_YEAR, LAST_YEAR, YEAR_NAME, names_time
from fedbucket.tables.schema.codes import find_numeric_codes, names_codes
from fedbucket.tables.schema.column_kinds import IDENTIFIER, MANY_CODES
from fedbucket.tables.schema.persons import names_person
from fedbucket.tables.schema.proposal import MIN_PERSONS, SchemaProposal
from fedbucket.tables.schema.questions import Answer, Question, stop_for
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.target_shapes import measure_outlier_share
from fedbucket.tables.schema.units import names_count
from fedbucket.tables.schema.value_counts import MAX_CLASSES, count_numbers
from fedbucket.wording import percent, series

# Shares of the target's total that a few huge values hold.
_NOTABLE_OUTLIER_SHARE = 0.1
_MAX_OUTLIER_SHARE = 0.25
_DURATION = re.compile(r"(?i)\b((minute|hour|day|night|week|month|year|time)s|los|stay|length|duration|\d+[dhmy])\b")
_PLURAL = re.compile(r"(?i)[a-z]{2}[^siu\W]s\b|children")  # such as "falls", but not "status"
_FEW_CLASSES = 4  # a plural alone does not make so few values a count


def _are_integers(levels: tuple[str, ...]) -> bool:
    return all(level.removeprefix("-").isdigit() for level in levels)


def require_plain_target(table: Table, sites: Sites) -> None:
    """Ask, or raise RequestError, if a target's integers or its name speak against the task that was guessed."""
    name = table.target
    numbers = sorted(set[float]().union(*count_numbers(sites, name)))
    if len(numbers) <= 2 or not all(number.is_integer() for number in numbers):
        return
    answers = [Answer("numbers", "task", "regression"), Answer("classes", "task", "classification")]
    words = re.sub(r"_|(?<=[a-z])(?=[A-Z])", " ", name)
    is_counted = names_count(words) or _DURATION.search(words)
    if names_codes(name) and not is_counted:  # unlike "nights_in_hospital"
        is_plain = bool(table.classes)
        answers.reverse()
    else:
        are_usual_codes = numbers[0] <= 1 and numbers[-1] - numbers[0] < len(numbers)  # unlike 6, 8 and 10
        is_plural = len(numbers) > _FEW_CLASSES and _PLURAL.search(words)
        is_quantity = not are_usual_codes or names_time(words) or is_counted or is_plural
        is_plain = not (is_quantity and len(table.classes) > 2 and _are_integers(table.classes))
    if not is_plain:
        values = f"{len(numbers)} different integers from {numbers[0]:.0f} to {numbers[-1]:.0f}"
        if len(numbers) > MAX_CLASSES:
            problem = f"{name!r} is named as a code, and its {values} are too many classes. Choose another target"
            raise RequestError("target", f"{problem}, or pass --task regression if they are quantities")
        raise stop_for([Question(name, f"{name!r} has {values}. Are they numbers, or classes?", answers)])


def explain_target(proposal: SchemaProposal, scope: Scope) -> Iterator[Notice]:
    """Yield a note on each choice that was guessed from the target's values, with the flag that overrides it."""
    target = proposal.table.target
    classes = proposal.table.classes
    if proposal.is_count:
        sentence = f"{target!r} is predicted as a number, because classes would lose its rare values."
        yield Notice("proposed-target", sentence, remedy="For classes, pass --task classification.")
    elif scope.task is None and len(classes) > 2 and _are_integers(classes):
        sentence = f"The integers in {target!r} are predicted as {len(classes)} classes."
        yield Notice("proposed-target", sentence, remedy="For a number, pass --task regression.")
    if proposal.has_rare_event and scope.event_level is None:
        other, event = classes  # the second class is the event
        argument = shell.quote(f"{target}={other}")
        remedy = f"To make the other class the event, pass --target {argument}."
        yield Notice("proposed-target", f"The event is {event!r}, the rarer class of {target!r}.", remedy=remedy)


def note_log_link(target: str, reason: str) -> Notice:
    """Return the note that the log link was chosen. `reason` follows the target's name."""
    remedy = "For effects that add up, pass --link identity."
    return Notice("proposed-target", f"{target!r} {reason}, so effects multiply (log link).", remedy=remedy)


def judge_outliers(table: Table, sites: Sites, scope: Scope) -> Iterator[Notice]:
    """Warn if a few outliers hold much of the target's total; raises RequestError if they hold over a quarter.

    This reads the raw files. The study's own evaluation cannot detect a few rows, because the privacy noise hides them.
    """
    if not scope.is_private or not table.has_log_link:
        return
    share = measure_outlier_share(count_numbers(sites, table.target))
    may_be_excluded = any(criterion.startswith(table.target) for criterion in scope.include or ())
    if share > _MAX_OUTLIER_SHARE and not may_be_excluded:
        problem = (
            f"a few huge values hold {percent(share)} of the total of {table.target!r}, which a private "
            "model's predictions would lack. Correct those values, or exclude their rows"
        )
        raise RequestError("target", problem, related=["include", "is_private"])
    if share > _NOTABLE_OUTLIER_SHARE:
        yield Notice(
            "clipped-values",
            f"A few huge values hold much of the total of {table.target!r}.",
            "A private model will predict too low a total, and its evaluation may not show that.",
            "Check those values, or account for them separately.",
        )


def warn_of_inputs(proposal: SchemaProposal, sites: Sites, requested: Collection[str]) -> Iterator[Notice]:
    """Yield the notices on codes, on dates, and on the `requested` columns that are left out."""
    table = proposal.table
    for name, reason in proposal.ignored.items():
        if name in requested:
            yield Notice("doubtful-column", f"{name!r} is left out: it {reason}.")
        elif reason.endswith(MANY_CODES):  # it was left out for having too many distinct values
            remedy = f"To use and publish its frequent codes, pass --category {shell.quote(name)}."
            yield Notice("unused-codes", f"{name!r} may hold codes.", remedy=remedy)
        elif reason == IDENTIFIER and name != table.person and _has_frequent_codes(sites, name):
            yield Notice(
                "unused-codes",
                f"{name!r} is left out as an identifier, but some of its values have many rows.",
                remedy=f"If it holds codes that may be published, not persons, pass --category {shell.quote(name)}.",
            )
    for name in proposal.surplus_levels:  # the inputs that have too many frequent levels to keep them all
        remedy = f"To use and publish them, pass --category {shell.quote(name)}."
        yield Notice("unused-codes", f"Some frequent codes of {name!r} are pooled.", remedy=remedy)

    unit = "persons" if table.person else "rows"
    for name, column in table.features.items():
        if name in proposal.codes and isinstance(column, Category):  # the user chose to keep its many levels
            yield Notice(
                "published-levels",
                f"{len(column.levels):,} levels of {name!r} are published to every party, and ε does not cover them.",
                f"Each level occurs for at least {MIN_PERSONS} {unit}. Rarer levels are merged.",
                "Check that none identifies a person.",
            )
    for name in find_numeric_codes(sites, table):
        remedy = f"If so, pass --category {shell.quote(name)}."
        yield Notice("doubtful-column", f"{name!r} is read as a quantity, but may hold codes.", remedy=remedy)

    dates = [repr(name) for name in table.features if _is_calendar_time(name, table, sites)]
    if dates:
        yield Notice(
            "doubtful-column",
            f"A calendar date cannot be extrapolated: later values of {series(dates)} count as the last known date.",
            remedy="To predict future rows, use an age, a duration or the month instead.",
        )


def _has_frequent_codes(sites: Sites, name: str) -> bool:
    """Return whether a column that is not named after persons has at least two values with enough rows for a level."""
    if names_person(name):
        return False
    rows_by_text = sum(sites.values(name), Counter[str]())
    return sum(rows >= MIN_PERSONS for text, rows in rows_by_text.items() if text.strip()) >= 2


def _is_calendar_time(name: str, table: Table, sites: Sites) -> bool:
    """Return whether a column holds dates or calendar years."""
    column = table.columns[name]
    if isinstance(column, Date):
        return True
    if not isinstance(column, Numeric) or not YEAR_NAME.search(name):
        return False
    values = chain.from_iterable(count_numbers(sites, name))
    return all(FIRST_YEAR < value < LAST_YEAR for value in values)
