"""Hypothesis strategies for malicious or corrupted documents and weight files."""

import json
import struct
from collections.abc import Mapping
from math import prod
from typing import Any

from hypothesis import strategies as st

_DEEPLY_NESTED = "[" * 100_000 + "]" * 100_000
_ODD_VALUES = ("null", "true", "0", "-0", "-1", "1.5", "1e999", "NaN", "-Infinity", "[]", "{}")
_ODD_STRINGS = ('""', '"\\ud800"', '"\\u0000"')
_EXTREMES = (
    str(2**31),
    str(2**53 + 1),
    str(2**63),
    str(-(2**63) - 1),
    "9" * 5000,
    "1e-320",
    _DEEPLY_NESTED,
    '{"a":' * 3000,
)
_INVALID_NAMES = ("..", "../../ledger", "/", "a/b", ".", "A", "a" * 64, "a" * 100_000, "é", "\u202e")
_SPECIAL_NAMES = ("__metadata__", "__class__", "$ref", "orchard", "alder", "inf", "0" * 64, "F8_E4M3")
# Raw JSON text that is substituted for a value.
_TOKENS = (*_ODD_VALUES, *_ODD_STRINGS, *_EXTREMES, *map(json.dumps, _INVALID_NAMES + _SPECIAL_NAMES))
_PLACEHOLDER = "\x1ahere\x1a"  # a placeholder for a token, which `json.dumps` could not write itself
# Malicious or nearly valid object keys. "orchard" is a valid federation, and "alder" is a valid client.
PATHS = (
    "..",
    "../x",
    "orchard/../ledger/data/000000.json",
    "orchard//public",
    "/orchard",
    "orchard/",
    "",
    ".",
    "\0",
    "orchard/updates/../public/models/000000.safetensors",
    "orchard/updates/alder/000000.safetensors/",
    "é",
    "a" * 2000,
    "orchard\\updates\\alder\\000000.safetensors",
    "orchard/updates/%2e%2e/000000.safetensors",
    "ORCHARD/inbox/000000.json",
    "orchard/updates/alder/0.safetensors",
    "orchard/updates/alder/00000٣.safetensors",
    "ledger/inbox/000000.json",
    "orchard/updates/alder/000000.safetensors\n",
    "orchard/updates/alder/1000000.safetensors",
    "con/nul/000000.json",
)


@st.composite
def corrupted_documents(draw: st.DrawFn, original: bytes) -> bytes:
    """Corrupt up to two values of a valid JSON document, and sometimes its bytes as well."""
    content = json.loads(original)
    tokens = []
    for number in range(draw(st.integers(0, 2))):
        node = content
        # Descend to a random entry of the document, and corrupt it.
        while isinstance(node, dict | list) and node:
            names = sorted(node) if isinstance(node, dict) else range(len(node))
            name = draw(st.sampled_from(names))
            is_leaf = not isinstance(node[name], dict | list) or not node[name]
            if is_leaf or draw(st.booleans()):
                _corrupt_entry(draw, node, name, f"{_PLACEHOLDER}{number}")
                tokens.append((f"{_PLACEHOLDER}{number}", draw(st.sampled_from(_TOKENS))))
                break
            node = node[name]
    text = json.dumps(content, ensure_ascii=draw(st.booleans()))
    for placeholder, token in tokens:
        text = text.replace(json.dumps(placeholder), token)
    if draw(st.booleans()):
        return draw(corrupted_bytes(text.encode(errors="replace")))
    return text.encode(errors="replace")


def _corrupt_entry(draw: st.DrawFn, node: Any, name: Any, placeholder: str) -> None:
    if isinstance(node, dict):
        operation = draw(st.sampled_from(("replace", "remove", "add")))
    else:
        operation = "replace"
    if operation == "remove":
        del node[name]
    elif operation == "add":
        new_name = draw(st.sampled_from(("extra", "", "__class__")))
        node[new_name] = placeholder
    else:
        node[name] = placeholder


@st.composite
def corrupted_bytes(draw: st.DrawFn, data: bytes) -> bytes:
    """Return `data` with bytes changed, cut, doubled or appended."""
    for _ in range(draw(st.integers(1, 3))):
        begin = draw(st.integers(0, len(data)))
        nearby_ends = st.integers(begin, min(len(data), begin + 40))
        end_of_data = st.just(len(data))
        end = draw(nearby_ends | end_of_data)
        doubled = data[begin:end] * 2
        replacement = draw(st.binary(max_size=8) | st.just(doubled))
        data = data[:begin] + replacement + data[end:]
    return data


_HEADER_LENGTHS = (0, 1, 2, 7, 8, 2**31, 2**32, 2**63 - 1, 2**63, 2**64 - 8, 2**64 - 1)
_NEAR_NUMERIC_LIMITS = (2**31, 2**32, 2**53, 2**62, 2**63 - 1, 2**63, 2**64, 2**64 + 4)
_NUMBERS = st.integers(-2, 40) | st.sampled_from(_NEAR_NUMERIC_LIMITS)
# For each dtype, its `struct` format and some bit patterns. For a float, the patterns are a quiet NaN, a signalling
# NaN, +inf, -inf, a subnormal number, -0, the largest finite number and 1.
_SPECIAL_VALUES = {
    "F64": (
        "<Q",
        (
            0x7FF8_0000_0000_0000,
            0x7FF0_0000_0000_0001,
            0x7FF0_0000_0000_0000,
            0xFFF0_0000_0000_0000,
            1,
            1 << 63,
            0x7FEF_FFFF_FFFF_FFFF,
            0x3FF0_0000_0000_0000,
        ),
    ),
    "F32": ("<I", (0x7FC0_0000, 0x7F80_0001, 0x7F80_0000, 0xFF80_0000, 1, 1 << 31, 0x7F7F_FFFF, 0x3F80_0000)),
    "F16": ("<H", (0x7E00, 0x7C01, 0x7C00, 0xFC00, 1, 0x8000, 0x7BFF, 0x3C00)),
    "BF16": ("<H", (0x7FC0, 0x7F81, 0x7F80, 0xFF80, 1, 0x8000, 0x7F7F, 0x3F80)),
    "I32": ("<I", (0, 1, 2**31)),
    "BOOL": ("<B", (0, 1, 2)),
}


@st.composite
def weight_files(draw: st.DrawFn, shapes: Mapping[str, tuple[int, ...]], metadata: Mapping[str, str]) -> bytes:
    """Return a weight file with these shapes and extreme values, whose header or bytes may be corrupted."""
    header: dict[str, Any] = {"__metadata__": dict(metadata)}
    body = b""
    for name, shape in shapes.items():
        dtype = draw(st.sampled_from(("F32", *_SPECIAL_VALUES)))  # F32 is listed twice, to make it more likely
        struct_format, bit_patterns = _SPECIAL_VALUES[dtype]
        count = prod(shape)
        finite_patterns = bit_patterns[-2:]  # listed twice below, to make them more likely
        values = draw(st.lists(st.sampled_from((*finite_patterns, *bit_patterns)), min_size=count, max_size=count))
        data = b"".join(struct.pack(struct_format, value) for value in values)
        header[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [len(body), len(body) + len(data)]}
        body += data
    if draw(st.booleans()):
        _corrupt_header(draw, header)
    text = json.dumps(header).encode()
    if draw(st.integers(0, 3)) == 0:
        text = draw(corrupted_documents(text))
    # The file starts with the length of its header. The correct length is the likeliest single option.
    wrong_lengths = [len(text) + len(body), *_HEADER_LENGTHS]
    length = draw(st.sampled_from([len(text)] * 6 + wrong_lengths))
    data = length.to_bytes(8, "little") + text + body
    if draw(st.integers(0, 3)) == 0:
        return draw(corrupted_bytes(data))
    return data


def _corrupt_header(draw: st.DrawFn, header: dict[str, Any]) -> None:
    """Corrupt one entry of a header."""
    name = draw(st.sampled_from(sorted(header)))
    match draw(st.sampled_from(("offsets", "shape", "name", "missing", "twin"))):
        case "offsets" if name != "__metadata__":
            header[name]["data_offsets"] = draw(st.lists(_NUMBERS, min_size=2, max_size=2))
        case "shape" if name != "__metadata__":
            header[name]["shape"] = draw(st.lists(_NUMBERS, max_size=4))
        case "name":
            header[draw(st.sampled_from(("", "n" * 70_000, "../x", "\0", *PATHS)))] = header.pop(name)
        case "missing":
            del header[name]
        case _:  # "twin", or a tensor's fault drawn for the metadata: copy the entry under a second name
            header[draw(st.text(max_size=3))] = header[name]
