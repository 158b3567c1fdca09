"""Decide whether a labelled cell of a numeric column keeps its number, from its own code and label and the limits.

A label can describe a number, as in 8 = "eight or more", or say that there is none, as in 999 = "Refusal". No list has
all ways to say that, so a number is kept only on positive evidence.
"""

import math
import re

from fedbucket.tables.formats.normalising import fold_text, parse_number

_NUMBER_WORDS = (  # English, German, French and Spanish, from 0 up
    "zero none never nil keine kein nie niemals zéro aucun aucune jamais cero ninguno ninguna nunca",
    "one once eins ein eine un une uno una",
    "two twice zwei deux dos",
    "three drei trois tres",
    "four vier quatre cuatro",
    "five fünf cinq cinco",
    "six sechs seis",
    "seven sieben sept siete",
    "eight acht huit ocho",
    "nine neun neuf nueve",
    "ten zehn dix diez",
    *("eleven", "twelve", "thirteen", "fourteen", "fifteen", "sixteen", "seventeen", "eighteen", "nineteen", "twenty"),
)
_NUMBER_BY_WORD = {word: number for number, words in enumerate(_NUMBER_WORDS) for word in words.split()}
_AMOUNT = rf"(?<![\w.,-])[$€£]?(?P<amount>-?\d+(?:[.,]\d+)*|{'|'.join(_NUMBER_BY_WORD)})(?!\w)"
_UNIT = r"%|(?:year|yr|month|week|day|hour|minute|time|person|room|drink|cigarette)s?(?: old)?|child(?:ren)?|people"
_DIRECTION = (
    "more|over|older|above|higher|greater|longer|up|less|fewer|under|younger|below|lower"
    "|mehr|älter|weniger|plus|moins|más|menos"
)
_EXACT = re.compile(rf"{_AMOUNT}(?: ?(?:{_UNIT}))?")
_OPEN_END = re.compile(rf"{_AMOUNT}(?: ?\+|(?: ?%| \w+){{0,3}}? (?:or|and|oder|und|ou|et|o|y) (?:{_DIRECTION})\b)")
_BOUND = re.compile(rf"(?:\b(?:{_DIRECTION})(?: than| als| de)?|\bat (?:least|most)|\bup to|[<>]=?|[≤≥]) ?{_AMOUNT}")
_REPEATED_CODE = re.compile(r"(?:\[-?\d+\]|\(-?\d+\)|-?\d+[.:)]|-?\d+ [-=]) ")  # as in "99. Refused"
_USUAL_MISSING_CODE = re.compile(r"9+[5-9]|66+|77+|88+|9{2,}\d|9+\.9+")
# This list only ever withholds a number.
_NO_ANSWER = re.compile(
    r"missing|unknown|refus|declin|n[o']?t (know|say|ask|appl|answer|avail|stated|sure|record|report|ascertain|choose)"
    r"|no (answer|response|data|info|opinion)|non.?response|inap|invalid|skip|\b(dk|na|n/a|niu|k\.? ?a)\b"
    r"|angabe|wei(ß|ss) nicht|verweiger|unbekannt|trifft nicht zu|fehlend|sait pas|sans réponse|no sabe|no contesta"
)
_MAX_SCALE_WIDTH = 10


def states_amount(code: float, label: str) -> bool:
    """Return whether a label clearly states its own code as an amount, as "none", "8 or more" or "90+" do."""
    text = fold_text(label)
    repeated = _REPEATED_CODE.match(text)
    if repeated:
        text = text[repeated.end() :]
    if may_mean_no_answer(text):
        return False
    exact = _EXACT.fullmatch(text) or _OPEN_END.search(text)
    if exact:
        return _read_amount(exact) == code
    bound = _BOUND.search(text)
    return bound is not None and abs(_read_amount(bound) - code) <= 1  # 8 can be "more than 7"


def may_be_answer(code: float, label: str, limits: tuple[float, float] | None = None) -> bool:
    """Return whether neither a code nor its label looks like one for a missing value.

    A negative code does, except on a short scale between `limits`.
    """
    is_short_scale = limits is not None and limits[1] - limits[0] <= _MAX_SCALE_WIDTH
    if math.isnan(code) or (code < 0 and not is_short_scale):
        return False
    return not _USUAL_MISSING_CODE.fullmatch(f"{code:.15g}") and not may_mean_no_answer(label)


def may_mean_no_answer(label: str) -> bool:
    """Return whether a label has a usual word for a missing answer. A label without one may mean that too."""
    return _NO_ANSWER.search(fold_text(label)) is not None


def keeps_number(code: float, label: str, limits: tuple[float, float] | None) -> bool:
    """Return whether a labelled cell counts as its code. `limits` are the study's, in the file's unit."""
    if states_amount(code, label):
        return True
    return limits is not None and limits[0] <= code <= limits[1] and may_be_answer(code, label, limits)


def _read_amount(match: re.Match[str]) -> float:
    return _NUMBER_BY_WORD.get(match["amount"], parse_number(match["amount"]))
