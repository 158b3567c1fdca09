"""Warn if an encoder's vocabulary has few words in the texts' *script*: their writing system, such as Cyrillic.

An English encoder knows single letters of other scripts, so it reads such texts without an error, but poorly.
"""

import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any

from fedbucket.wording import percent

MULTILINGUAL_ENCODER = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"

_HAN = "Chinese or Japanese"  # the name of the Han script in warnings. A single Han character counts as a word
# Scripts whose name differs from the first word of their letters' Unicode names.
_SCRIPTS = {"CJK": _HAN, "HIRAGANA": "Japanese", "KATAKANA": "Japanese", "HANGUL": "Korean"}
_SHORTEST_WORD = 2  # letters
# A script is known if the vocabulary has this many of its words or Han characters. The limits are above the counts
# of English BERT, which has a few words of other scripts, and 244 Han characters.
_ENOUGH_WORDS = 100
_ENOUGH_HAN_CHARACTERS = 1500
_ENOUGH_SHARE = 0.05  # in a small vocabulary, this share of all words is enough too
_SAMPLED_TEXTS = 1000
_SAMPLED_CHARACTERS = 200
_WARNING_SHARE = 0.1  # warn if at least this share of a site's texts is in unknown scripts


def warn_of_script(encoder: str, tokenizer: Mapping[str, Any], sites: Iterable[Sequence[str]]) -> str | None:
    """Return a warning if many texts of some site are in a script that the encoder lacks; None otherwise.

    The warning has no subject. The caller puts the text column's name before it: "'note' has 40 % of a site's texts …".

    Args:
        encoder: the encoder's name.
        tokenizer: the content of the encoder's tokenizer.json.
        sites: the texts of each site.
    """
    known_scripts = list_known_scripts(tokenizer)
    # Judge by the site with the largest share of such texts.
    share, script = max((_measure_unknown(texts, known_scripts) for texts in sites), default=(0.0, ""))
    if share < _WARNING_SHARE:
        return None
    if encoder == MULTILINGUAL_ENCODER:
        example = ""
    else:
        example = f", such as the multilingual --encoder {MULTILINGUAL_ENCODER}"
    return (
        f"has {percent(share)} of a site's texts in {script} script, for which {encoder} has almost no words, so the "
        f"model will be poor. Create the study with an encoder for their language{example}"
    )


def list_known_scripts(tokenizer: Mapping[str, Any]) -> set[str]:
    """Return the scripts in which a tokenizer knows many words, and not just single letters."""
    words: Counter[str] = Counter()
    for token in set(_list_tokens(tokenizer)):
        letter_scripts = [script for script in map(_find_script, token) if script]
        if len(set(letter_scripts)) != 1:  # the token has no letters, or mixes scripts
            continue
        token_script = letter_scripts[0]
        if len(letter_scripts) >= _SHORTEST_WORD or token_script == _HAN:
            words[token_script] += 1
    known_scripts = set()
    for script, number in words.items():
        enough = _ENOUGH_HAN_CHARACTERS if script == _HAN else _ENOUGH_WORDS
        if number >= min(enough, _ENOUGH_SHARE * words.total()):
            known_scripts.add(script)
    return known_scripts


def _measure_unknown(texts: Sequence[str], known_scripts: set[str]) -> tuple[float, str]:
    """Return the share of texts that are mostly in unknown scripts, and the most common unknown script."""
    stride = max(1, len(texts) // _SAMPLED_TEXTS)
    sample = [text for text in texts[::stride] if text]
    texts_by_script: Counter[str] = Counter()
    for text in sample:
        beginning = unicodedata.normalize("NFKC", text[:_SAMPLED_CHARACTERS])
        letters = Counter(script for script in map(_find_script, beginning) if script)
        unknown = Counter({script: number for script, number in letters.items() if script not in known_scripts})
        if unknown.total() > letters.total() / 2:
            texts_by_script[_most_common(unknown)] += 1
    if not texts_by_script:
        return 0.0, ""
    return texts_by_script.total() / len(sample), _most_common(texts_by_script)


def _most_common(counts: Counter[str]) -> str:
    script, _ = counts.most_common(1)[0]
    return script


@cache
def _find_script(character: str) -> str | None:
    """Return the script of a letter or a vowel sign, by the first word of its Unicode name; None for anything else."""
    first_word = unicodedata.name(character, "").replace("-", " ").partition(" ")[0]
    is_letter_or_mark = unicodedata.category(character) in ("Lu", "Ll", "Lo", "Mn", "Mc")
    names_no_script = first_word in ("", "COMBINING", "VARIATION")  # such as COMBINING ACUTE ACCENT
    if not is_letter_or_mark or names_no_script:
        return None
    return _SCRIPTS.get(first_word, first_word.capitalize())


def _list_tokens(tokenizer: Mapping[str, Any]) -> Iterator[str]:
    """Yield the vocabulary as text, without the marks of a word's start or continuation."""
    # A pre-tokenizer can be a nested sequence of steps. Searching it as text finds a ByteLevel step at any depth.
    is_byte_level = "ByteLevel" in str(tokenizer.get("pre_tokenizer"))
    for entry in tokenizer["model"].get("vocab", ()):
        token = entry if isinstance(entry, str) else entry[0]  # a unigram model lists tokens with their scores
        if is_byte_level:
            byte_of_character = _map_bytes()
            token_bytes = bytes(byte_of_character.get(character, 0) for character in token)
            token = token_bytes.decode(errors="ignore")  # a token may hold only some bytes of a character
        yield token.lstrip("#▁ ")


@cache
def _map_bytes() -> dict[str, int]:
    """Return the byte for which each character of a byte-level vocabulary stands (Radford et al. 2019)."""
    # A printable Latin-1 byte stands for itself. The other bytes get the code points from 256 on, in order.
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    others = [byte for byte in range(256) if byte not in printable]
    byte_of_character = {chr(byte): byte for byte in printable}
    for code_point, byte in enumerate(others, start=256):
        byte_of_character[chr(code_point)] = byte
    return byte_of_character
