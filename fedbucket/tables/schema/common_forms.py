"""Convert the texts of a sample file's column to a form that all sites share: plain numbers, ISO dates or levels.

A *level* is a value of a category, and its *key* is its normalised spelling.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date

from fedbucket.tables.detect.detection import MOSTLY, Detection
from fedbucket.tables.formats.cells import cell_to_level
from fedbucket.tables.formats.normalising import level_key, parse_day, tidy_text
from fedbucket.tables.formats.raw import thousands_mark
from fedbucket.tables.formats.spellings import unpadded_spelling
from fedbucket.tables.rows.level_labels import index_levels
from fedbucket.tables.rows.top_codes import is_top_code, read_top_code
from fedbucket.tables.schema.labelled_columns import read_number_labels

MAX_CODED_NUMBERS = 10  # a numeric column with at most this many distinct values may hold classes or codes
_QUICK_CHECK_TEXTS = 20  # a column is parsed for dates only if there is a date among this many most frequent texts
ZERO_ONE = {"0", "1"}
YES_NO = {"yes", "y", "no", "n"}
_FRACTION = r"[.,]\d+"
PLAIN_NUMBER = re.compile(rf"-?\d+({_FRACTION})?")  # such as 12, -1.5 or 1,5


def unpadded_key(text: str) -> str:
    """Return the key by which the reader matches a text with a level, unless the codes are exact."""
    return level_key(unpadded_spelling(text))


def read_day(text: str, form: str | None) -> float:
    """Return the day in a text, also if an export has padded it as a number: 20240304.00."""
    day = parse_day(text, form)
    return parse_day(unpadded_spelling(text), form) if math.isnan(day) else day


def _count_days(texts: Iterable[tuple[str, int]], form: str | None) -> int:
    return sum(rows for text, rows in texts if not math.isnan(read_day(text, form)))


def may_be_levels(by_file: Sequence[Counter[str]], labels: Sequence[str], *, is_target: bool) -> bool:
    """Return whether a column of a few distinct numbers may be a category: classes, two codes, or bands like "3+"."""
    texts = set[str]().union(*by_file)
    if len(texts) > MAX_CODED_NUMBERS:
        return False
    if is_target or len(texts) <= 2:
        return True
    has_top_code = any(map(is_top_code, texts.difference(labels)))
    return has_top_code or any(re.search("[<>≤≥]", text) for text in texts)


def choose_spellings(counts: Counter[str], key_of: Callable[[str], str]) -> dict[str, str]:
    """Return the most frequent spelling of each level, by its key."""
    spellings: dict[str, str] = {}
    for text, _ in counts.most_common():
        key = key_of(text)
        if PLAIN_NUMBER.fullmatch(key):
            spellings.setdefault(key, key)  # a number takes its normal form: 1.5 for 1,5
        else:
            spellings.setdefault(key, cell_to_level(tidy_text(text)))

    # Boolean keys such as "1" and "y" take the files' spelling of their word, such as "Yes".
    boolean_spellings = {}
    for key, word in merge_booleans(list(spellings)).items():
        boolean_spellings[key] = spellings.get(word, word)  # the word itself may occur in no file
    return spellings | boolean_spellings


def merge_booleans(keys: Sequence[str]) -> dict[str, str]:
    """Map spellings of a Boolean to two levels: for example, {"1": "yes", "yes": "yes", "no": "no"}.

    The result is empty unless all keys are such spellings. If the keys mix words with 0 and 1, the words become the
    levels, because digits would make the column numeric. In a column with 0 or 1, a letter is merged only if its
    opposite occurs too: "t" without "f", or "n" without "y", may be a third level.
    """
    present = set(keys) - {""}
    with_implied_words = set(present)
    if present & ZERO_ONE:
        yes_no_letters = present & {"y", "n"}
        true_false_letters = present & {"t", "f"}
        has_lone_letter = len(yes_no_letters) == 1 or len(true_false_letters) == 1
        if len(present) <= 2 or has_lone_letter:  # up to two spellings are kept as the levels themselves
            return {}
        words_for_digits = {"no", "yes"} if present & YES_NO else {"false", "true"}
        with_implied_words |= words_for_digits
    for pair in (("no", "yes"), ("false", "true")):
        _, index_by_key = index_levels(pair)  # maps every Boolean spelling, such as "y" or "1", to its index in `pair`
        has_both_words = with_implied_words.issuperset(pair)
        has_only_booleans = with_implied_words.issubset(index_by_key)
        if has_both_words and has_only_booleans:
            return {key: pair[index_by_key[key]] for key in present}
    return {}


def holds_dates(detection: Detection, name: str) -> bool:
    texts = detection.survey.present(name)
    date_format = detection.date_format(name)
    if not _count_days(texts.most_common(_QUICK_CHECK_TEXTS), date_format):
        return False
    return _count_days(texts.items(), date_format) >= MOSTLY * texts.total()


def standardise_numbers(detection: Detection, name: str) -> dict[str, str]:
    mark = thousands_mark(detection.declared, name, detection.survey.separator)
    standard = dict.fromkeys(detection.survey.values[name], "")  # "" stands for a missing value
    label_codes = detection.survey.label_codes.get(name, {})
    for text, value in zip(detection.survey.present(name), detection.survey.numbers(name, mark).tolist(), strict=True):
        if math.isnan(value) and text not in label_codes:
            value = read_top_code(text, mark)
        # Plain digits stay as they are, because a float would lose leading zeros and round a long identifier.
        if math.isnan(value) or text.isdigit():
            standard[text] = text
        else:
            standard[text] = repr(value)
    return standard | read_number_labels(label_codes)


def standardise_dates(detection: Detection, name: str) -> dict[str, str]:
    standard = dict.fromkeys(detection.survey.values[name], "")  # "" stands for a missing value
    for text in detection.survey.present(name):
        day = read_day(text, detection.date_format(name))
        if math.isnan(day):
            standard[text] = text
        else:
            standard[text] = date.fromordinal(int(day)).isoformat()
    return standard


def standardise_levels(
    texts: Counter[str], spellings: Mapping[str, str], key_of: Callable[[str], str]
) -> dict[str, str]:
    keys = {text: key_of(text) for text in texts}
    return {text: spellings.get(key, key) for text, key in keys.items()}
