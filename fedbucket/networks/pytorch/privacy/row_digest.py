"""Hash a site's examples, so that a checkpoint is resumed, or a sum shared, only with the same rows."""

import random  # noqa: TID251 - only its state is set, for the task's own code
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedbucket.networks.pytorch.data.object_graph import PLAIN_TYPES, walk_objects
from fedbucket.networks.pytorch.data.structures import list_leaves, list_tensors
from fedbucket.networks.pytorch.model_weights.tensor_digests import digest
from fedbucket.networks.pytorch.per_example.general_path import Unloadable
from fedbucket.networks.pytorch.per_example.lazy_rows import LazyRows
from fedbucket.networks.pytorch.user_task.generators import (
    keep_generators,
    keep_states,
    seed_each,
)
from fedbucket.networks.pytorch.user_task.held_generators import find_generators


def digest_rows(inputs: Tensor | LazyRows, targets: Tensor | None) -> str:
    """Return the SHA-256 of all rows. Random augmentation gets a fixed seed, so that the digest is reproducible."""
    with _fixed_randomness(find_generators(list_sources(inputs))):
        return digest(_stream_tensors(inputs, targets))


@contextmanager
def _fixed_randomness(held_generators: Sequence[Any]) -> Iterator[None]:
    """Seed the generators that a data set may draw from, and restore their secret states afterwards."""
    with keep_generators(), keep_states(held_generators):
        for generator in held_generators:  # one seed for all, because processes may find them in different orders
            seed_each([generator], b"digest")
        torch.default_generator.manual_seed(0)
        random.seed(0)
        np.random.seed(0)  # noqa: TID251
        yield


def _stream_tensors(inputs: Tensor | LazyRows, targets: Tensor | None) -> Iterator[Tensor]:
    """Yield the content of all rows as tensors for hashing. Lazy rows are loaded one at a time."""
    if not isinstance(inputs, LazyRows):
        yield from list_tensors((inputs, targets))
        return
    for index in range(len(inputs)):
        row = inputs.read(index)
        if isinstance(row[0], Unloadable):  # its message can differ between processes, as a memory address does
            yield _bytes_to_tensor(b"unloadable,")
            continue
        for leaf in list_leaves(row):
            parts = [leaf] if isinstance(leaf, Tensor) else walk_objects(leaf)
            for part in parts:
                yield from _encode_part(part)


def _encode_part(part: Any) -> list[Tensor]:
    """Return flat tensors that hold the content of a tensor, an array or a plain value; none for a container."""
    if isinstance(part, Tensor) and part.layout != torch.strided:  # a sparse tensor
        entries = part.to_sparse().coalesce()
        return [torch.tensor(part.shape), entries.indices().reshape(-1), entries.values().reshape(-1)]
    if isinstance(part, Tensor):
        return [torch.tensor(part.shape), part.reshape(-1)]
    if isinstance(part, np.ndarray | np.generic):
        return [_bytes_to_tensor(ascii(part.shape).encode() + part.tobytes())]
    if type(part) in PLAIN_TYPES:
        return [_bytes_to_tensor(f"{part!a},".encode())]
    return []


def _bytes_to_tensor(content: bytes) -> Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


def list_sources(inputs: Tensor | LazyRows) -> tuple[Any, ...]:
    """Return the objects whose own generators the rows may draw from."""
    return inputs.sources if isinstance(inputs, LazyRows) else ()
