"""Use the names of a category's levels to find its event and its baseline, and to order the levels.

The *event* is the class whose risk a two-class model predicts, such as "dead". The *baseline* is the reference level
with which the other levels are compared, such as "placebo". Both are chosen when a study's settings are proposed.
"""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise

from fedbucket.tables.formats.normalising import code_key, fold_text, level_key, parse_number
from fedbucket.tables.schema.questions import Answer, Question, stop_for

_EVENTS = re.compile(
    r"1|yes|y|true|ja|oui|s[ií]|sim|cases?|dead|deaths?|died|deceased|expired|fatal|killed|event|pos(itive)?|present"
    r"|abnormal|malignant|cancer|tumou?r|diseased?|sick|ill|infected|relapsed?|recurr(ed|ence)|progress(ed|ion)"
    r"|readmitted|churn(ed)?|default(ed)?|fraud(ulent)?|tot|verstorben|décédé"
)
_NON_EVENTS = re.compile(
    r"0|no|n|false|nein|non|nee|não|none|controls?|ctrl|alive|living|lived|surviv(ed|or|al)|censor(ed)?|neg(ative)?|absent"
    r"|normal|benign|healthy|well|discharged|recovered|remission|retained|stayed|paid|legit(imate)?|lebend|vivant"
    r"|stable|favou?rable|.* free"
)
_BASELINES = re.compile(
    r"0|no|false|nein|non|nee|não|none|never( .*)?|placebo|sham|controls?|ctrl|(usual|standard)( of)? care|standard"
    r"|obs(ervation)?|reference|baseline|untreated|unexposed|neg(ative)?|absent|normal|healthy|wild ?type|non ?smoker"
)
_WITHOUT_EVENT = re.compile(
    r"cnsr|[cz]ens(or|ur|ier)|cens\b|\b(is|still)?(alive|living|active)\b|\bsurviv(ed|or|ing)\b|\b(event)?free\b"
    r"|\b(retained|ongoing|lived|stayed|ltfu|lfu)\b|\blos[st]\W*(to)?\W*(follow|fup?\b)"
    r"|\b(no|not|non|without)(\W+\w|event)"  # such as no_event and not_dead
)
_FLAG_LEVELS = re.compile(r"\d|yes|no|y|n|t|f|true|false|ja|nein|oui|non|s[ií]|sim|não|nee")
_NEGATION = re.compile(r"(?:no|not|non|un|without) ?")


def find_event(levels: Sequence[str]) -> str | None:
    """Return which of two levels names an event; None unless their names make that clear.

    Example:
        find_event(["case", "control"]) == "case"
    """
    if len(levels) != 2:
        return None
    first, second = levels
    for candidate, other in ((first, second), (second, first)):
        if _EVENTS.fullmatch(_simplify(candidate)) and _NON_EVENTS.fullmatch(_simplify(other)):
            return candidate
        if _negates(other, candidate):
            if _NON_EVENTS.fullmatch(_simplify(candidate)):  # "not healthy" is the event, and "healthy" is not
                return other
            return candidate

    # A few names are clear enough to decide alone, even if the other level's name is unknown.
    cases = [level for level in levels if _simplify(level) in ("case", "cases", "dead", "death", "died", "deceased")]
    # But if both levels name events, such as "dead" and "relapsed", neither is chosen.
    if len(cases) == 1:
        are_both_events = all(_EVENTS.fullmatch(_simplify(level)) for level in levels)
        if not are_both_events:
            return cases[0]
    controls = [level for level in levels if _simplify(level) in ("control", "controls", "censored", "healthy")]
    if len(controls) == 1:
        return second if controls == [first] else first
    return None


def may_flag_censoring(name: str, levels: Sequence[str]) -> bool:
    """Return whether a column's name, such as CNSR or alive, suggests that its 1 or "yes" means no event."""
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])|[_\d]", " ", name)
    is_flag = len(levels) == 2 and all(_FLAG_LEVELS.fullmatch(_simplify(level)) for level in levels)
    return is_flag and _WITHOUT_EVENT.search(spaced.lower()) is not None


def ask_event(field: str, name: str, levels: Sequence[str], notes: Mapping[str, str]) -> Question:
    """Return the question which of two levels is the event. `levels` has the likelier one first."""
    first, second = (f"{level!r} ({notes[level]})" if level in notes else repr(level) for level in levels)
    hint = " By its name, it may mark censored rows." if may_flag_censoring(name, levels) else ""
    answers = [Answer(repr(level), field, f"{name}={level}") for level in levels]
    return Question(name, f"{name!r} has {first} and {second}.{hint} Which is the event?", answers)


def require_event(name: str, levels: Sequence[str], labels: Mapping[str, str]) -> str:
    """Return which of a survival model's two levels is the event; raises OpenQuestions unless the names show it."""
    meanings = [labels.get(level, level) for level in levels]
    event = find_event(meanings)
    if event is not None and not may_flag_censoring(name, meanings):
        return levels[meanings.index(event)]
    first_is_likelier = event == meanings[1]  # a flag of censoring. Otherwise, 2 is the event in R's coding 1/2
    raise stop_for([ask_event("event", name, levels if first_is_likelier else levels[::-1], labels)])


def find_baseline(levels: Sequence[str]) -> str | None:
    """Return the level whose name marks it as the reference, such as "placebo" or "never"; None if there is none."""
    event = find_event(levels)
    if event is not None:
        first, second = levels
        other = second if event == first else first
        # Of "standard" and "non-standard", `find_event` picks the name without the prefix, which is the baseline here.
        if _negates(other, event) and _BASELINES.fullmatch(_simplify(event)):
            return event
        return other
    for level in levels:
        if _BASELINES.fullmatch(_simplify(level)):
            return level
    return None


def put_last(levels: Sequence[str], event: str | None) -> list[str]:
    """Return the levels with the event last, because a two-class model predicts the risk of the second level."""
    others = [level for level in levels if level != event]
    return others + [level for level in levels if level == event]


def arrange_levels(
    levels: Sequence[str], orders: Iterable[Sequence[str]], exact_codes: bool = False
) -> list[str] | None:
    """Return the levels in the order that files declare; None if they declare none, or contradict each other.

    A declared level that is not among `levels` is never added. Levels that no file declares come last.

    Args:
        orders: the levels in the order that each file stores with the column, for example in an ordered factor.
        exact_codes: the category's setting of that name.
    """
    key_of = code_key if exact_codes else level_key
    sorter = TopologicalSorter[str]()
    for order in orders:
        keys = dict.fromkeys(key_of(level) for level in order)
        keys.pop("", None)  # an empty text is not a level
        for earlier, later in pairwise(keys):
            sorter.add(later, earlier)
    try:
        ranks = {key: rank for rank, key in enumerate(_sort_with_numeric_ties(sorter))}
    except CycleError:
        return None
    ranked_levels = [level for level in levels if key_of(level) in ranks]
    if len(ranked_levels) < 2:
        return None
    ranked_levels.sort(key=lambda level: ranks[key_of(level)])
    undeclared_levels = [level for level in levels if key_of(level) not in ranks]
    return ranked_levels + undeclared_levels


def _sort_with_numeric_ties(sorter: TopologicalSorter[str]) -> Iterator[str]:
    """Yield the keys in topological order, and numbers in ascending order where the files leave a choice.

    They do if a scale's unlabelled points occur at different sites.
    """

    def rank(key: str) -> float:
        number = parse_number(key)
        return math.inf if math.isnan(number) else number

    sorter.prepare()
    ready: list[str] = []
    while sorter.is_active():
        ready += sorter.get_ready()
        first, *ready = sorted(ready, key=rank)
        sorter.done(first)
        yield first


def _simplify(level: str) -> str:
    """Return a level in lower case, with one space in place of the hyphens and underscores between its words."""
    return re.sub(r"(?<=\w)[ _-]+", " ", fold_text(level))


def _negates(negated: str, level: str) -> bool:
    """Return whether `negated` is `level` with a negating prefix, as in "non-smoker" and "smoker"."""
    whole = _simplify(negated)
    stem = _simplify(level)
    return whole.endswith(stem) and _NEGATION.fullmatch(whole.removesuffix(stem)) is not None
