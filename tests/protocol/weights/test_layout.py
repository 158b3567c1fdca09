"""The reader and writer of weight files, compared with the `safetensors` package and tested on malformed input.

Below, "the package" always means `safetensors`.

A file has three parts: the header's length in 8 little-endian bytes, the JSON header, and the tensors' data.
"""

from __future__ import annotations

import io
import json
import re
import time
import zipfile
from collections.abc import Callable
from math import inf, nan
from typing import Any

import numpy as np
import pytest
import safetensors
import safetensors.numpy
import safetensors.torch
import torch
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as npst

from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.weights import layout

Arrays = dict[str, np.ndarray[Any, Any]]

TORCH_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U64": torch.uint64,
    "U32": torch.uint32,
    "U16": torch.uint16,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
DTYPES = sorted(set(TORCH_DTYPES) - {"BF16"})  # NumPy has no bfloat16
SHAPES: list[tuple[int, ...]] = [(), (0,), (1,), (3,), (2, 3), (4, 0, 2), (1, 1, 1, 1, 1, 2)]
NAMES = ["w", "", "layer.0.weight", "größe", "重み", "🦴", 'a"b\\c', "a\nb", "\x7f"]


def is_identical(ours: np.ndarray[Any, Any], theirs: np.ndarray[Any, Any]) -> bool:
    """Return whether two arrays have equal shapes, dtypes and bytes."""
    return (ours.shape, ours.dtype, ours.tobytes()) == (theirs.shape, theirs.dtype, theirs.tobytes())


def file_of(header: object, data: bytes = b"") -> bytes:
    """Build a file from a header, given as raw bytes or as a value to encode in JSON."""
    if isinstance(header, bytes):
        text = header
    else:
        text = json.dumps(header, separators=(",", ":")).encode()
    return len(text).to_bytes(8, "little") + text + data


def entry(dtype: Any = "F32", shape: Any = (1,), offsets: Any = (0, 4)) -> dict[str, Any]:
    return {"dtype": dtype, "shape": shape, "data_offsets": offsets}


# Reading the package's files


@pytest.mark.parametrize("dtype", TORCH_DTYPES)
def test_every_dtype_that_torch_writes_is_read(dtype: str) -> None:
    written = {str(shape): torch.ones(shape).to(TORCH_DTYPES[dtype]) for shape in SHAPES}
    data = safetensors.torch.save(written, {"round": "7"})
    parsed = layout.layout_of(data)
    loaded = layout.load(data)
    assert parsed.metadata == {"round": "7"}
    assert parsed.size == len(data)
    parsed_shapes = {name: tensor.shape for name, tensor in parsed.tensors.items()}
    assert parsed_shapes == {str(shape): shape for shape in SHAPES}
    for name, tensor in written.items():
        assert parsed.tensors[name].dtype == dtype
        assert parsed.tensors[name].count == tensor.numel()
        widened = tensor.float() if dtype == "BF16" else tensor
        assert is_identical(loaded[name], widened.numpy())


def test_every_dtype_is_read_where_they_are_mixed() -> None:
    written = {
        f"{dtype} {shape}": torch.ones(shape).to(TORCH_DTYPES[dtype]) for dtype in TORCH_DTYPES for shape in SHAPES
    }
    data = safetensors.torch.save(written)
    parsed = layout.layout_of(data)
    for name, tensor in parsed.tensors.items():
        tensor_data = data[parsed.data_begin :]
        written_bytes = written[name].flatten().view(torch.uint8)
        assert tensor_data[tensor.begin : tensor.end] == written_bytes.numpy().tobytes()


@pytest.mark.parametrize("name", NAMES)
def test_any_name_is_read(name: str) -> None:
    arrays = {name: np.arange(3.0), "other": np.zeros((), np.int8)}
    data = safetensors.numpy.save(arrays, {name: name})
    assert layout.layout_of(data).metadata == {name: name}
    loaded = layout.load(data)
    assert all(is_identical(loaded[key], arrays[key]) for key in arrays)


def test_a_file_without_tensors_is_read() -> None:
    parsed = layout.layout_of(safetensors.numpy.save({}, {"a": "b"}))
    assert parsed.tensors == {}
    assert parsed.metadata == {"a": "b"}


characters = st.characters(exclude_categories=["Cs"])  # no surrogates, which UTF-8 cannot encode
arrays_of_any_kind = st.dictionaries(
    st.text(characters, max_size=8).filter(lambda name: name != layout.METADATA),
    st.sampled_from(DTYPES).flatmap(
        lambda dtype: npst.arrays(
            layout.NUMPY_DTYPES[dtype], npst.array_shapes(min_dims=0, max_dims=4, min_side=0, max_side=4)
        )
    ),
    max_size=5,
)
any_metadata = st.dictionaries(st.text(characters), st.text(characters), max_size=3)


@pytest.mark.lengthy
@given(arrays_of_any_kind, any_metadata)
def test_files_from_the_package_are_read(arrays: Arrays, metadata: dict[str, str]) -> None:
    data = safetensors.numpy.save(arrays, metadata or None)
    loaded = layout.load(data)
    assert loaded.keys() == arrays.keys()
    assert all(is_identical(loaded[name], arrays[name]) for name in arrays)
    assert layout.layout_of(data).metadata == metadata


def test_header_order_may_differ_from_data_order() -> None:
    data = file_of(
        {"b": entry("U8", [2], [2, 4]), "empty": entry("U8", [0], [2, 2]), "a": entry("U8", [2], [0, 2])}, b"aabb"
    )
    assert list(layout.layout_of(data).tensors) == ["a", "empty", "b"]
    assert layout.load(data)["a"].tobytes() == b"aa"
    assert safetensors.numpy.load(data)["a"].tobytes() == b"aa"


# Writing files for the package


@pytest.mark.lengthy
@given(arrays_of_any_kind, any_metadata)
def test_package_reads_our_files(arrays: Arrays, metadata: dict[str, str]) -> None:
    data = layout.dump(arrays, metadata)
    loaded = safetensors.numpy.load(data)
    assert loaded.keys() == arrays.keys()
    assert all(is_identical(loaded[name], arrays[name]) for name in arrays)
    for name, array in arrays.items():
        loaded_by_us = layout.load(data)[name]
        assert is_identical(loaded_by_us, array)


@pytest.mark.lengthy
@given(arrays_of_any_kind, any_metadata, st.randoms())
def test_the_same_content_gives_the_same_bytes_in_any_order(
    arrays: Arrays, metadata: dict[str, str], random: Any
) -> None:
    array_items = list(arrays.items())
    metadata_items = list(metadata.items())
    random.shuffle(array_items)
    random.shuffle(metadata_items)
    assert layout.dump(dict(array_items), dict(metadata_items)) == layout.dump(arrays, metadata)


def test_the_package_reads_our_metadata(tmp_path: Any) -> None:
    (tmp_path / "a.safetensors").write_bytes(layout.dump({"w": np.zeros(3)}, {"privacy": "ε = 8", "round": "7"}))
    with safetensors.safe_open(tmp_path / "a.safetensors", "numpy") as file:
        assert file.metadata() == {"privacy": "ε = 8", "round": "7"}


def test_written_bytes_match_the_specification() -> None:
    """Every version must write exactly these bytes, because the digests of models depend on them."""
    data = layout.dump(
        {"b": np.array([1.0], "<f4"), "é": np.array([2], "<i2"), "a": np.ones((1, 1), "<f4")}, {"round": "7"}
    )
    header = (
        '{"__metadata__":{"round":"7"},"a":{"dtype":"F32","shape":[1,1],"data_offsets":[0,4]},'
        '"b":{"dtype":"F32","shape":[1],"data_offsets":[4,8]},"é":{"dtype":"I16","shape":[1],"data_offsets":[8,10]}}'
    ).encode()
    header += b" " * (-len(header) % 8)  # padding to a multiple of 8 bytes
    # All numbers are little-endian.
    length_prefix = len(header).to_bytes(8, "little")
    float32_one = b"\0\0\x80\x3f"
    int16_two = b"\x02\0"
    assert data == length_prefix + header + float32_one + float32_one + int16_two


@pytest.mark.lengthy
@given(arrays_of_any_kind)
def test_every_tensor_is_aligned_to_its_elements(arrays: Arrays) -> None:
    parsed = layout.layout_of(layout.dump(arrays, {"a": "b"}))
    assert parsed.data_begin % 8 == 0
    for tensor in parsed.tensors.values():
        assert tensor.begin % layout.NUMPY_DTYPES[tensor.dtype].itemsize == 0


def test_package_reads_our_bfloat16() -> None:
    values = np.array([1.0, -2.5, 3.0e38, 1e-40])
    header = layout.encode_header({"w": ("BF16", (2, 2))}, {})
    loaded = safetensors.torch.load(header + layout.encode("BF16", values).tobytes())
    assert torch.equal(loaded["w"], torch.tensor(values).to(torch.bfloat16).reshape(2, 2))


def test_arrays_of_any_memory_order_are_written_row_by_row() -> None:
    plain = np.arange(12, dtype="<f4").reshape(3, 4)
    strided = np.repeat(plain, 2, axis=1)[:, ::2]
    for array in (plain, np.asfortranarray(plain), plain.astype(">f4"), strided):
        assert is_identical(layout.load(layout.dump({"w": array}, {}))["w"], plain)


@pytest.mark.parametrize("array", [np.zeros(1, complex), np.array(["text"]), np.array([None]), np.zeros(1, "m8[s]")])
def test_unsupported_dtype_is_refused(array: np.ndarray[Any, Any]) -> None:
    with pytest.raises(InvalidTensorFile, match="'w'"):
        layout.dump({"w": array}, {})


# Malformed files


A_PICKLE = b"\x80\x04}\x94\x8c\x01w\x94G?\xf0\x00\x00\x00\x00\x00\x00s."  # the pickle of {"w": 1.0}


def a_zip() -> bytes:
    """Return an archive like those of torch.save."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as file:
        file.writestr("archive/data.pkl", A_PICKLE)
        file.writestr("archive/data/0", bytes(400))
    return buffer.getvalue()


def with_entry(value: str) -> bytes:
    """Return a file in which the tensor `w` is described by this raw JSON text."""
    return file_of(f'{{"w":{value}}}'.encode(), b"1234")


VALID = layout.dump({"a": np.arange(3, dtype="<f4"), "b": np.arange(2, dtype="<i2")}, {"round": "7"})
HEADER_LENGTH = int.from_bytes(VALID[:8], "little")
DATA_BEGIN = 8 + HEADER_LENGTH  # after the 8 bytes that hold the header's length, and the header

A_TENSOR = b'"w":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}'
NESTING_DEPTH = 10**5
DEEP_LIST = "[" * NESTING_DEPTH + "]" * NESTING_DEPTH  # [[…]]
DEEP_OBJECT = b'{"a":' * NESTING_DEPTH + b"1" + b"}" * NESTING_DEPTH  # {"a":{"a":…1}}

MALFORMED: dict[str, bytes] = {
    "no bytes": b"",
    "zeros": bytes(64),
    "ones": b"\xff" * 64,
    "text": b"a text that is no weight file, of more than eight bytes",
    "a pickle": A_PICKLE,
    "a zip": a_zip(),
    "a header of 0 bytes": bytes(8) + VALID[8:],
    "a header of 1 byte": (1).to_bytes(8, "little") + VALID[8:],
    "a header longer than the file": len(VALID).to_bytes(8, "little") + VALID[8:],
    # Up to 7 bytes are padding, so removing 9 bytes always cuts into the JSON.
    "a header length that is too small": (HEADER_LENGTH - 9).to_bytes(8, "little") + VALID[8:],
    "a header length that is one too large": (HEADER_LENGTH + 1).to_bytes(8, "little") + VALID[8:],
    "a header of 2^63 bytes": (2**63).to_bytes(8, "little") + VALID[8:],
    "a header of 2^64 - 1 bytes": b"\xff" * 8 + VALID[8:],
    "a header of big-endian length": HEADER_LENGTH.to_bytes(8, "big") + VALID[8:],
    "a byte appended": VALID + b"x",
    "a byte missing": VALID[:-1],
    "another file appended": VALID + VALID,
    "not UTF-8": file_of(b'{"\xff":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}}', b"1234"),
    "half of a UTF-8 character": file_of('{"é'.encode()[:-1]),
    "UTF-16": file_of('{"w":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}}'.encode("utf-16"), b"1234"),
    "a byte order mark": file_of(b"\xef\xbb\xbf{}"),
    "not JSON": file_of(b"{w: 1}"),
    "JSON and more": file_of(b"{}{}"),
    "JSON and zeros": file_of(b"{}\0\0"),
    "an unfinished header": file_of(b'{"w":{"dtype":"F32","shape":[1],"data_offsets":[0,'),
    "a list": file_of([]),
    "null": file_of(None),
    "a number": file_of(10),
    "a string": file_of("w"),
    "a deep list": file_of(b"[" * 10**6),
    "a deep shape": with_entry('{"dtype":"F32","data_offsets":[0,4],"shape":' + DEEP_LIST + "}"),
    "deep metadata": file_of(b'{"__metadata__":' + DEEP_OBJECT + b"}"),
    "metadata of numbers": file_of({"__metadata__": {"round": 7}}),
    "metadata of lists": file_of({"__metadata__": {"round": ["7"]}}),
    "metadata of null": file_of({"__metadata__": {"round": None}}),
    "metadata in a list": file_of({"__metadata__": []}),
    "metadata that is text": file_of({"__metadata__": "round"}),
    "metadata twice": file_of(b'{"__metadata__":{},"__metadata__":{}}'),
    "metadata twice, the second like a tensor": file_of(
        b'{"__metadata__":{},"__metadata__":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}}', b"1234"
    ),
    "metadata twice, once escaped": file_of(b'{"__metadata__":{},"\\u005f_metadata__":{}}'),
    "metadata that is null, then a tensor": file_of({"__metadata__": None, "w": entry()}, b"1234"),
    "metadata that is text, then a tensor": file_of({"__metadata__": "", "w": entry()}, b"1234"),
    "a comma too many after the metadata": file_of(b'{"__metadata__":{"a":"1"},}'),
    "two commas after the metadata": file_of(b'{"__metadata__":{},,' + A_TENSOR + b"}", b"1234"),
    "no comma after the metadata": file_of(b'{"__metadata__":{}' + A_TENSOR + b"}", b"1234"),
    "more after the metadata and a tensor": file_of(b'{"__metadata__":{},' + A_TENSOR + b"}}", b"1234"),
    "metadata with a name twice": file_of(b'{"__metadata__":{"a":"1","a":"2"}}'),
    "half a surrogate pair as a name": file_of(b'{"\\ud800":{"dtype":"F32","shape":[0],"data_offsets":[0,0]}}'),
    "half a surrogate pair in metadata": file_of(b'{"__metadata__":{"a":"\\udc00"}}'),
    "a control character": file_of(b'{"__metadata__":{"a":"\x01"}}'),
    "one name twice": file_of(
        b'{"w":{"dtype":"U8","shape":[2],"data_offsets":[0,2]},"w":{"dtype":"U8","shape":[2],"data_offsets":[2,4]}}',
        b"1234",
    ),
    "one name twice, once escaped": file_of(
        b'{"w":{"dtype":"U8","shape":[2],"data_offsets":[0,2]},"\\u0077":{"dtype":"U8","shape":[2],"data_offsets":[2,4]}}',
        b"1234",
    ),
    "a field twice": with_entry('{"dtype":"F32","dtype":"F32","shape":[1],"data_offsets":[0,4]}'),
    "a tensor that is a list": with_entry('["F32",[1],[0,4]]'),
    "a tensor that is null": with_entry("null"),
    "a tensor that is text": with_entry('"F32"'),
    "an empty tensor entry": with_entry("{}"),
    "no dtype": file_of({"w": {"shape": [1], "data_offsets": [0, 4]}}, b"1234"),
    "no shape": file_of({"w": {"dtype": "F32", "data_offsets": [0, 4]}}, b"1234"),
    "no offsets": file_of({"w": {"dtype": "F32", "shape": [1]}}, b"1234"),
    "an unknown field": file_of({"w": {**entry(), "strides": [4]}}, b"1234"),
    **{
        f"dtype {dtype!r}": file_of({"w": entry(dtype)}, b"1234")
        for dtype in ("F8_E4M3", "f32", "F32 ", "", "float32", "__class__", None, 32, ["F32"], {"F32": 1}, True)
    },
    **{
        f"shape {shape}": with_entry(f'{{"dtype":"F32","shape":{shape},"data_offsets":[0,4]}}')
        for shape in (
            "1", '"1"', "null", "{}", "[1.0]", "[1e0]", "[true]", '["1"]', "[null]", "[[1]]", "[-1]", "[-1,-1]", "[2]",
            "[0]", "[1,0]", "[NaN]", "[Infinity]", "[-Infinity]", "[1e999]", f"[{2**62}]", f"[{2**63}]", f"[{2**64}]",
            f"[{2**64 + 1}]", f"[{2**32},{2**32}]", f"[1{'0' * 5000}]", f"[{2**62},{2**62},0]", f"[{2**63},0]",
        )
    },
    **{
        f"offsets {offsets}": with_entry(f'{{"dtype":"F32","shape":[1],"data_offsets":{offsets}}}')
        for offsets in (
            "4", '"0,4"', "null", "[]", "[4]", "[0,4,4]", "[[0,4]]", "[0.0,4.0]", "[false,4]", '["0","4"]', "[null,4]",
            "[4,0]", "[-4,0]", "[-1,3]", "[1,5]", "[4,8]", "[0,5]", "[0,3]", "[1,4]", f"[{2**62},{2**62 + 4}]",
            f"[{2**63 - 4},{2**63}]", f"[{2**64 - 4},{2**64}]", f"[{2**64},{2**64 + 4}]", "[0,NaN]", "[-0,4]",
            "[0,4e0]",
        )
    },
    "-0 elements": file_of(b'{"w":{"dtype":"F32","shape":[-0],"data_offsets":[0,0]}}'),
    "a shape that overflows, but for a 0": file_of({"w": entry("F32", [2**62, 2**62, 0], [0, 0])}),
    "a shape that overflows, after a 0": file_of({"w": entry("F32", [0, 2**62, 2**62], [0, 0])}),
    "more dimensions than an array has": file_of({"w": entry("F32", [1] * 65, [0, 4])}, b"1234"),
    "very many large dimensions": file_of({"w": entry("F32", [2**62] * 300_000, [0, 4])}, b"1234"),
    "tensors that overlap": file_of({"a": entry("U8", [3], [0, 3]), "b": entry("U8", [3], [1, 4])}, b"1234"),
    "two tensors in one place": file_of({"a": entry("U8", [4], [0, 4]), "b": entry("U8", [4], [0, 4])}, b"1234"),
    "a gap at the start": file_of({"a": entry("U8", [2], [2, 4])}, b"1234"),
    "a gap between": file_of({"a": entry("U8", [1], [0, 1]), "b": entry("U8", [2], [2, 4])}, b"1234"),
    "a gap at the end": file_of({"a": entry("U8", [2], [0, 2])}, b"1234"),
    "an empty tensor outside": file_of({"a": entry("U8", [4], [0, 4]), "b": entry("U8", [0], [9, 9])}, b"1234"),
    "an empty tensor inside another": file_of({"a": entry("U8", [4], [0, 4]), "b": entry("U8", [0], [2, 2])}, b"1234"),
    "bytes that belong to no tensor": file_of({}, b"1234"),
}  # fmt: skip


@pytest.mark.lengthy
@pytest.mark.parametrize("name", MALFORMED)
@pytest.mark.parametrize("read", [layout.layout_of, layout.load])
def test_a_malformed_file_is_refused(read: Callable[[bytes], object], name: str) -> None:
    began = time.process_time()
    with pytest.raises(InvalidTensorFile) as caught:
        read(MALFORMED[name])
    assert time.process_time() - began < 2.0
    assert str(caught.value).encode()  # the message is valid UTF-8, so it can be written into a receipt


def test_a_file_cut_off_anywhere_is_refused() -> None:
    assert layout.layout_of(VALID)
    for length in range(len(VALID)):
        with pytest.raises(InvalidTensorFile):
            layout.layout_of(VALID[:length])


def test_a_refusal_names_the_tensor_and_what_is_wrong_with_it() -> None:
    for malformed, message in (
        ({"layer.bias": entry("F99")}, "'layer.bias'.*unknown dtype 'F99'"),
        ({"layer.bias": entry("F32", [3])}, r"'layer.bias'.*F32 of shape \[3\] takes 12 bytes"),
        ({"a": entry("U8", [4], [0, 4]), "b": entry("U8", [4], [0, 4])}, "'b' begins at byte .*overlap"),
    ):
        with pytest.raises(InvalidTensorFile, match=message):
            layout.layout_of(file_of(malformed, b"1234"))


def test_a_header_larger_than_the_readers_limit_is_not_read() -> None:
    requests: list[tuple[int, int]] = []

    def read(offset: int, count: int) -> bytes:
        requests.append((offset, count))
        return VALID[offset : offset + count]

    with pytest.raises(InvalidTensorFile, match=f"{HEADER_LENGTH} bytes"):
        layout.read_layout(read, len(VALID), max_header_bytes=HEADER_LENGTH - 1)
    assert requests == [(0, 8)]  # only the header's length was read
    assert layout.read_layout(read, len(VALID), max_header_bytes=HEADER_LENGTH) == layout.layout_of(VALID)


def test_a_header_above_the_default_limit_is_refused_unread() -> None:
    def read(offset: int, count: int) -> bytes:
        assert offset == 0
        assert count == 8
        return (layout.MAX_HEADER_BYTES + 1).to_bytes(8, "little")

    with pytest.raises(InvalidTensorFile):
        layout.read_layout(read, 2**40)


def test_metadata_with_too_many_names_are_refused():
    many = {str(number): "" for number in range(layout.MAX_METADATA + 1)}
    with pytest.raises(InvalidTensorFile, match="has 1001 names, expected at most 1000"):
        layout.layout_of(layout.dump({}, many))


def test_too_many_tensors_are_refused_before_validation() -> None:
    many = {str(number): None for number in range(layout.MAX_TENSORS + 1)}
    with pytest.raises(InvalidTensorFile, match=f"{layout.MAX_TENSORS + 1} tensors, expected at most"):
        layout.layout_of(file_of(many))


# Every file that the package refuses is refused


def outcomes(data: bytes) -> tuple[bool, bool]:
    """Return whether the package accepts a file, and whether fedbucket does. Unexpected errors propagate."""
    try:
        safetensors.deserialize(data)
        package_accepts = True
    except safetensors.SafetensorError:
        package_accepts = False
    try:
        layout.load(data)
        we_accept = True
    except InvalidTensorFile:
        we_accept = False
    return package_accepts, we_accept


def assert_no_laxer_than_the_package(data: bytes) -> None:
    package_accepts, we_accept = outcomes(data)
    if not package_accepts:
        assert not we_accept


@given(st.binary(max_size=200))
def test_no_laxer_than_the_package_on_random_bytes(data: bytes) -> None:
    assert_no_laxer_than_the_package(data)


# A change is (position, number of bytes to remove, bytes to insert).
changed_bytes = st.tuples(st.integers(0, len(VALID)), st.integers(0, 2), st.binary(max_size=3))


@pytest.mark.lengthy
@settings(max_examples=400)
@given(st.lists(changed_bytes, min_size=1, max_size=4))
def test_no_laxer_than_the_package_on_changed_bytes(
    changes: list[tuple[int, int, bytes]],
) -> None:
    data = VALID
    for begin, removed_count, inserted in changes:
        end = begin + removed_count
        data = data[:begin] + inserted + data[end:]
    assert_no_laxer_than_the_package(data)


NEW_TOKENS = [
    "0", "-0", "1", "-1", "2", "3", "4", "12", "16", "1.0", "1e0", "01", "+1", "0x1", "NaN", "Infinity", "true", "null",
    str(2**63), str(2**64), str(2**62), "[]", "{}", "[0]", "[3]", '"F32"', '"I16"', '"F64"', '"BF16"', '"F8_E5M2"',
    '"a"', '"b"', '""', '"\\ud800"', '"\\ud83e\\uddb4"', '"\\u0061"', '"\\/"', '"\\x"', '"\t"', '"__metadata__"',
    '"dtype"', '"shape"', '"data_offsets"', ",", ":", "[", "]", "{", "}", " ", "\n", "\f", "\ufeff", "\0",
]  # fmt: skip
VALID_HEADER = VALID[8:DATA_BEGIN].decode()
QUOTED_STRING = r'"[^"]*"'  # such as "dtype", with its quotation marks
PUNCTUATION = r'[^\w"]'  # such as a bracket, a comma or a space
# The JSON tokens of the valid header: quoted strings, punctuation, and the numbers between them.
HEADER_TOKENS = [part for part in re.split(f"({QUOTED_STRING}|{PUNCTUATION})", VALID_HEADER) if part]


@pytest.mark.slow
@pytest.mark.lengthy
@settings(max_examples=1000)
@given(
    st.dictionaries(st.integers(0, len(HEADER_TOKENS) - 1), st.sampled_from(NEW_TOKENS), min_size=1, max_size=3),
    st.booleans(),
)
@example(changes={HEADER_TOKENS.index("3"): "-0"}, insert=False)
def test_no_laxer_than_the_package_on_changed_tokens(changes: dict[int, str], insert: bool) -> None:
    parts = list(HEADER_TOKENS)
    for index, token in changes.items():
        parts[index] = token + parts[index] if insert else token
    changed_header = "".join(parts).encode()
    assert_no_laxer_than_the_package(file_of(changed_header, VALID[DATA_BEGIN:]))


@pytest.mark.lengthy
@pytest.mark.parametrize("name", MALFORMED)
def test_stricter_than_the_package_only_in_known_cases(name: str) -> None:
    package_accepts, _ = outcomes(MALFORMED[name])
    stricter = {
        "metadata twice", "metadata twice, once escaped", "metadata that is null, then a tensor",
        "metadata with a name twice", "a shape that overflows, after a 0", "an unknown field",
        "more dimensions than an array has", "a tensor that is a list", "dtype 'F8_E4M3'", "one name twice",
        "one name twice, once escaped", f"shape [{2**63},0]",
    }  # fmt: skip
    if package_accepts:
        assert name in stricter


# Numbers


finite = st.floats(allow_nan=False, allow_infinity=False)


@given(st.lists(finite, min_size=1, max_size=50))
# The example has both zeros, two ties, values around the largest bfloat16, and values around the smallest.
@example([0.0, -0.0, 1.00390625, 1.01171875, 3.3895e38, -3.3962e38, 1e308, 6e-8, 9.2e-41, 4.5e-41])
def test_bfloat16_rounding_matches_torch(values: list[float]) -> None:
    ours = layout.encode("BF16", np.array(values))
    theirs = torch.tensor(values, dtype=torch.float64).to(torch.bfloat16)
    assert ours.tobytes() == theirs.view(torch.uint16).numpy().tobytes()


# The largest float16 is 65504, and values from 65520 round to infinity.
NEAR_FLOAT16_OVERFLOW = [65504.0, 65519.0, 65520.0, -65520.0]
SMALLEST_POSITIVE_FLOAT16 = 2.0**-24
NEAR_FLOAT16_UNDERFLOW = [factor * SMALLEST_POSITIVE_FLOAT16 for factor in (1, 0.5, -0.5, 0.75)]


@given(st.lists(st.floats(width=32, allow_nan=False, allow_infinity=False), min_size=1, max_size=50))
@example([0.0, -0.0, 1.0, *NEAR_FLOAT16_OVERFLOW, *NEAR_FLOAT16_UNDERFLOW])
def test_float16_rounding_matches_torch(values: list[float]) -> None:
    """The inputs are float32, because torch rounds a float64 twice."""
    ours = layout.encode("F16", np.array(values))
    theirs = torch.tensor(values, dtype=torch.float32).to(torch.float16)
    assert ours.tobytes() == theirs.numpy().tobytes()


@given(finite)
@example(1 + 2.0**-11 + 2.0**-40)  # just above a tie: rounding to float32 first would make it round down
def test_float16_rounds_to_nearest(value: float) -> None:
    assume(abs(value) < 65504)
    rounded = layout.encode("F16", np.array([value]))
    rounding_error = abs(float(rounded[0]) - value)
    for neighbour in (np.nextafter(rounded, np.float16(-inf)), np.nextafter(rounded, np.float16(inf))):
        neighbour_error = abs(float(neighbour[0]) - value)
        assert rounding_error <= neighbour_error


def test_every_bfloat16_round_trips() -> None:
    bits = np.arange(2**16, dtype="<u2")
    decoded = layout.decode("BF16", bits.tobytes())
    theirs = torch.from_numpy(bits.view("<i2")).view(torch.bfloat16).float().numpy()
    assert is_identical(decoded, theirs)
    is_number = ~np.isnan(decoded)
    assert np.array_equal(layout.encode("BF16", decoded[is_number].astype("f8")), bits[is_number])


def test_every_float16_round_trips() -> None:
    bits = np.arange(2**16, dtype="<u2")
    decoded = layout.decode("F16", bits.tobytes())
    is_number = ~np.isnan(decoded)
    assert np.array_equal(layout.encode("F16", decoded[is_number].astype("f8")).view("<u2"), bits[is_number])


@pytest.mark.parametrize("dtype", sorted(layout.FLOATING))
def test_overflow_becomes_infinity_and_nan_stays_nan(dtype: str) -> None:
    values = np.array([layout.LARGEST[dtype], -layout.LARGEST[dtype], inf, -inf, nan, 0.0])
    # Two NaNs with all payload bits set, which rounding must not turn into numbers.
    nans = np.array([0x7FFFFFFFFFFFFFFF, 0xFFFFFFFFFFFFFFFF], "<u8").view("<f8")
    decoded = layout.decode(dtype, layout.encode(dtype, np.concatenate([values, nans])).tobytes()).astype("f8")
    assert np.array_equal(decoded[:6], values, equal_nan=True)
    assert np.isnan(decoded[6:]).all()
    if dtype != "F64":
        above = np.array([layout.LARGEST[dtype] * 1.01])
        assert layout.decode(dtype, layout.encode(dtype, above).tobytes())[0] == inf


@pytest.mark.parametrize(
    ("value", "fits"), [(65504.0, True), (65519.99, True), (65520.0, False), (inf, False), (nan, False)]
)
def test_float16_overflows_at_65520(value: float, fits: bool) -> None:
    assert layout.fits("F16", value) == fits


@pytest.mark.parametrize("dtype", sorted(layout.FLOATING))
def test_the_largest_values_are_those_of_torch(dtype: str) -> None:
    assert layout.LARGEST[dtype] == torch.finfo(TORCH_DTYPES[dtype]).max


@pytest.mark.parametrize("dtype", sorted(set(DTYPES) - {"BOOL"}))
def test_decoding_does_not_copy(dtype: str) -> None:
    data = bytearray(32)  # a multiple of every dtype's size
    decoded = layout.decode(dtype, data)
    data[0] = 1
    assert decoded[0] != 0
