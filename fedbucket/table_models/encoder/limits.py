"""Bounds on an encoder's work for one row, checked from its files alone, before any row is read.

The parent chooses the encoder. Without these bounds, the parent could make one person's text exhaust a member's memory
or time. The member's missing answer would then reveal that person. The checks raise ValueError if a bound is exceeded.
"""

import base64
import math
import re
from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import Any

from fedbucket.tables.formats.limits import MAX_CONTENT

# The largest accepted value of each setting in config.json. Architectures differ in their names for a setting.
_MAX_SIZES = {
    **dict.fromkeys(("num_hidden_layers", "n_layers", "num_hidden_groups"), 48),
    **dict.fromkeys(("num_attention_heads", "n_heads"), 64),
    **dict.fromkeys(("hidden_size", "dim", "embedding_size", "hidden_sizes"), 4096),
    **dict.fromkeys(("intermediate_size", "hidden_dim", "max_position_embeddings"), 16_384),
    **dict.fromkeys(("inner_group_num", "num_channels"), 4),
    **dict.fromkeys(("mlp_ratio", "num_register_tokens", "type_vocab_size", "num_stages"), 16),
    "depths": 64,
    "image_size": 2048,
    "vocab_size": 2**20,
}
_MAX_LIST_LENGTH = 16  # the most values in one of these settings, if it is a list
_MAX_ATTENTION = 2**27  # heads × positions², the elements of one layer's attention matrix
_DEFAULT_PATCH_SIZE = 16  # pixels per side of an image patch, if config.json gives none

_MAX_STEPS = 16  # the most steps in a tokenizer's normalizer, pre-tokenizer or post-processor
_MAX_STRING = 512  # the most characters in a token, a search pattern, or a word that WordPiece splits
_MAX_SPECIAL_TOKENS = 8
_MAX_EXPANSION = 1024  # the factor by which a tokenizer may lengthen a text; ALBERT's bound is 648
_MAX_EXPANDED = 750_000  # the most characters in a text after normalisation
_WORD_BYTES = 4  # in SentencePiece's table, the trie's size and each of its entries are 32-bit words
_UNICODE_STEPS = {"NFC", "NFD", "NFKC", "NFKD", "Lowercase", "StripAccents", "Strip", "Nmt"}
# Consecutive Unicode steps together lengthen a text by at most this factor, which U+FDFA reaches under NFKC (Unicode
# Standard Annex 15).
_UNICODE_EXPANSION = 18
# The largest factor by which each of these steps lengthens a text.
_FIXED_EXPANSIONS = {
    "BertNormalizer": 4,
    "ByteLevel": 5,
    "Metaspace": 2,
    "BertPreTokenizer": 1,
    "Whitespace": 1,
    "WhitespaceSplit": 1,
    "Punctuation": 1,
    "Digits": 1,
    "UnicodeScripts": 1,
}
# The regular expressions that a tokenizer may use: alternatives of runs of one character class, such as `\s+| {2,}`.
# They never backtrack, so a search takes linear time.
_ESCAPE = r"\\[snrtd]"  # \s, \n, \r, \t or \d
_BRACKETED_SET = r"\[[^\[\]]{1,32}\]"  # such as [a-z], without nested brackets
_CHARACTER_CLASS = rf"(?: |{_ESCAPE}|{_BRACKETED_SET})"  # a space, or one of the two above
_REPETITION = r"(?:\+|\{[1-9],\})"  # +, or a minimum count such as {2,}
_RUN = rf"{_CHARACTER_CLASS}{_REPETITION}?"
_LINEAR_REGEX = re.compile(rf"{_RUN}(?:\|{_RUN})*")


def check_sizes(config: Mapping[str, Any], reads: str, size: int) -> None:
    """Check the sizes in a config.json, for texts of `size` tokens or images of `size` × `size` pixels."""
    for name, maximum in _MAX_SIZES.items():
        values = _as_list(config.get(name))
        are_numbers = all(isinstance(value, int | float) for value in values)
        are_in_range = are_numbers and all(value <= maximum for value in values)
        if len(values) > _MAX_LIST_LENGTH or not are_in_range:
            raise ValueError(f"expected at most {maximum:,} as {name}, got {config[name]!r:.40}")
    heads = config.get("num_attention_heads") or config.get("n_heads")  # None for a convolutional network
    positions = size
    if reads == "image":
        patch_size = min(_as_list(config.get("patch_size")), default=_DEFAULT_PATCH_SIZE)
        positions = (size // max(1, patch_size)) ** 2
    if heads and heads * positions**2 > _MAX_ATTENTION:
        raise ValueError(f"{heads} attention heads over {positions:,} positions need too much memory")


def limit_text_length(tokenizer: Mapping[str, Any], size: int) -> int:
    """Check a tokenizer.json for texts of `size` tokens. Return the most characters that may be tokenized per text."""
    parts = [tokenizer.get(name) for name in ("model", "added_tokens", "post_processor")]
    longest = max(map(len, _list_strings(parts)), default=0)
    if max(longest, tokenizer["model"].get("max_input_chars_per_word", 0)) > _MAX_STRING:
        raise ValueError(f"expected tokens and words of at most {_MAX_STRING} characters")
    special_tokens = sum(map(_count_special_tokens, _list_steps(tokenizer.get("post_processor"))))
    if special_tokens > min(_MAX_SPECIAL_TOKENS, size // 2):  # leave at least half of the tokens for the text
        raise ValueError(f"its post-processor adds {special_tokens} tokens to each text")

    steps = [*_list_steps(tokenizer.get("normalizer")), *_list_steps(tokenizer.get("pre_tokenizer"))]
    expansion = 1
    for is_unicode, run in groupby(steps, key=lambda step: step["type"] in _UNICODE_STEPS):
        if is_unicode:
            expansion *= _UNICODE_EXPANSION
        else:
            expansion *= math.prod(map(_bound_expansion, run))
    if expansion > _MAX_EXPANSION:
        raise ValueError(f"its tokenizer could make a text more than {_MAX_EXPANSION:,} times as long")
    return min(MAX_CONTENT, _MAX_EXPANDED // expansion)  # no text is read beyond `MAX_CONTENT` characters


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def _list_strings(content: Any) -> Iterator[str]:
    """Yield every string in a JSON value, including the keys of its objects."""
    if isinstance(content, str):
        yield content
    elif isinstance(content, dict):
        yield from content
        yield from _list_strings(list(content.values()))
    elif isinstance(content, list):
        for part in content:
            if not isinstance(part, int | float):  # only for speed: a vocabulary can list a score for each token
                yield from _list_strings(part)


def _list_steps(step: Mapping[str, Any] | None) -> list[Mapping[str, Any]]:
    """Return the steps of a part of a tokenizer, with nested sequences flattened."""
    if step is None:
        return []
    nested: list[Any] = []
    for name in ("normalizers", "pretokenizers", "processors"):
        nested += step.get(name, ())
    is_sequence = step["type"] == "Sequence"
    if not is_sequence and not nested:
        return [step]
    steps = []
    for nested_step in nested:
        steps += _list_steps(nested_step)
    # Only a Sequence may contain other steps, so any other type with nested steps is malformed.
    if not is_sequence or len(steps) > _MAX_STEPS:
        raise ValueError(f"expected a sequence of at most {_MAX_STEPS} steps in its tokenizer")
    return steps


def _count_special_tokens(step: Mapping[str, Any]) -> int:
    """Return the number of tokens, such as [CLS], that a post-processing step adds to each text."""
    has_template = "single" in step
    if step["type"] == "ByteLevel" and not has_template:
        return 0
    if step["type"] in ("BertProcessing", "RobertaProcessing") and not has_template:
        return 2  # one token before the text, and one after it
    pieces = step["single"]  # the template for one text, in which a "Sequence" piece stands for the text
    if sum("Sequence" in piece for piece in pieces) != 1:
        raise ValueError("its post-processor repeats the text")
    count = 0
    for piece in pieces:
        if "SpecialToken" in piece:
            token = step["special_tokens"][piece["SpecialToken"]["id"]]
            # A special token expands to parallel lists of ids and strings. Count the longer list, in case they differ.
            count += max(1, len(token.get("ids")), len(token.get("tokens")))
    return count


def _bound_expansion(step: Mapping[str, Any]) -> int:
    """Return the largest factor by which one step can lengthen a text, in characters."""
    kind = step["type"]
    if kind == "Replace":
        replacement_length = len(step["content"])
        pattern = step["pattern"]
        _check_search_time(pattern)
        shortest_match = len(pattern["String"]) if "String" in pattern else 1  # a regex may match a single character
        return max(1, math.ceil(replacement_length / shortest_match))
    if kind == "Split":
        _check_search_time(step["pattern"])
        return 1
    if kind == "Prepend":
        return 1 + len(step["prepend"])
    if kind == "Precompiled":  # SentencePiece's table: the size of a trie, the trie, and NUL-terminated replacements
        table = base64.b64decode(step["precompiled_charsmap"] or "")
        trie_bytes = int.from_bytes(table[:_WORD_BYTES], "little")
        trie_words = trie_bytes // _WORD_BYTES  # only whole words belong to the trie
        trie_end = _WORD_BYTES + trie_words * _WORD_BYTES
        replacements = table[trie_end:].decode(errors="replace")
        return max(1, *map(len, replacements.split("\0")))
    if kind not in _FIXED_EXPANSIONS:
        raise ValueError(f"its tokenizer has the step {kind!r:.40}, whose running time has no known bound")
    return _FIXED_EXPANSIONS[kind]


def _check_search_time(pattern: Mapping[str, str]) -> None:
    """Raise ValueError if searching for a pattern could be slow."""
    ((form, text),) = pattern.items()  # either {"String": text} or {"Regex": text}
    if not 0 < len(text) <= _MAX_STRING:
        is_bounded = False
    elif form == "String":
        is_bounded = True
    else:
        is_bounded = _LINEAR_REGEX.fullmatch(text) is not None
    if not is_bounded:
        raise ValueError(f"its tokenizer searches for {text!r:.40}, and that search's running time has no known bound")
