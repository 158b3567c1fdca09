"""Digests and checksums of tensors, computed piece by piece so that memory does not grow with their size.

Their main use is to detect a change in a model's *base*: its frozen weights, which no site trains.
"""

import hashlib
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedbucket.protocol.weights import layout

_PIECE_ELEMENTS = 2**18  # one megabyte of float32
_STORED_AS = {  # each dtype's name in a safetensors file
    torch.float64: "F64",
    torch.float32: "F32",
    torch.bfloat16: "F32",  # float32 holds every bfloat16 value exactly
    torch.float16: "F16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}


def describe_unsupported(tensor: Tensor) -> str | None:
    """Return why a tensor cannot be hashed, such as "has the dtype float8_e4m3fn"; None if it can."""
    if tensor.dtype not in _STORED_AS:
        return f"has the dtype {str(tensor.dtype).removeprefix('torch.')}"
    if tensor.layout != torch.strided:
        return "is sparse"
    if tensor.is_meta:
        return "has no values (it is on the meta device)"
    return None


def digest_of(base: Mapping[str, Tensor]) -> str:
    """Return the hexadecimal SHA-256 of a weight file that holds only `base`, with bfloat16 stored as float32."""
    shapes = {name: (_STORED_AS[tensor.dtype], tuple(tensor.shape)) for name, tensor in base.items()}
    digest = hashlib.sha256(layout.encode_header(shapes, {}))  # {}: no metadata
    for name in layout.file_order(shapes):
        stored_as, _ = shapes[name]
        for piece in _split_into_pieces(base[name]):
            array = np.asarray(_to_array(piece), layout.NUMPY_DTYPES[stored_as])
            digest.update(array.view(np.uint8).data)
    return digest.hexdigest()


def checksum_of(tensor: Tensor) -> tuple[object, ...]:
    """Return a tensor's dtype, shape and CRC-32, which detect accidental changes much faster than a digest does."""
    checksum = 0
    for piece in _split_into_pieces(tensor):
        checksum = zlib.crc32(piece.view(torch.uint8).numpy().data, checksum)
    return tensor.dtype, tensor.shape, checksum


def has_values(tensor: Tensor, array: NDArray[Any]) -> bool:
    """Return whether a tensor has the shape and the values of an array."""
    if tuple(tensor.shape) != array.shape:
        return False
    flat = array.reshape(-1)
    start = 0
    for piece in _split_into_pieces(tensor):
        if not np.array_equal(_to_array(piece), flat[start : start + len(piece)]):
            return False
        start += len(piece)
    return True


def _split_into_pieces(tensor: Tensor) -> Iterator[Tensor]:
    """Yield the elements in row-major order, as flat contiguous pieces on the CPU."""
    tensor = tensor.detach()
    if tensor.numel() > _PIECE_ELEMENTS:
        rows_per_piece = _PIECE_ELEMENTS // tensor[0].numel()
        if rows_per_piece > 0:
            parts = torch.split(tensor, rows_per_piece)
        else:  # even one row is too large, so the recursion splits each row
            parts = tensor.unbind()
        for part in parts:
            yield from _split_into_pieces(part)
    elif tensor.numel() > 0:
        piece = tensor.cpu().reshape(-1)
        if piece.stride() != (1,):  # viewing the piece as bytes requires the stride 1
            piece = piece.clone(memory_format=torch.contiguous_format)
        yield piece


def _to_array(piece: Tensor) -> NDArray[Any]:
    if piece.dtype != torch.bfloat16:
        return piece.numpy()
    # A bfloat16 is the upper 16 bits of a float32. Convert with NumPy, because torch would start its threads for every
    # piece, which is slow on a busy machine.
    bits: NDArray[np.uint32] = np.left_shift(piece.view(torch.uint16).numpy(), 16, dtype=np.uint32)
    return bits.view(np.float32)


def digest(tensors: Iterable[Tensor]) -> str:
    """Return the hexadecimal SHA-256 of the contents of all `tensors`. Their shapes are not hashed."""
    sha256 = hashlib.sha256()
    for tensor in tensors:
        sha256.update(tensor.cpu().contiguous().view(torch.uint8).numpy().data)
    return sha256.hexdigest()
