"""Pure functions of the code under test, remembered: thousands of schedules ask them the same."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from typing import Any
from unittest.mock import patch

from fedbucket.client.privacy import accounting
from fedbucket.client.privacy.mechanisms import ornstein_uhlenbeck
from fedbucket.protocol import keys, strict_json
from fedbucket.protocol.documents import Document
from fedbucket.protocol.privacy import noise
from fedbucket.protocol.stores import memory
from fedbucket.protocol.stores.protocol import check_key, is_key
from fedbucket.protocol.weights import layout

_parse_document = Document.from_bytes.__func__
_PURE: tuple[tuple[Any, str], ...] = (
    (keys, "parse"),
    (accounting, "gaussian_epsilon"),
    (ornstein_uhlenbeck, "gaussian_mu"),
    (noise, "gaussian_mu"),
)
_SIZE = 1 << 14  # a schedule makes some hundred documents


@lru_cache(maxsize=_SIZE)
def _document(kind: type[Document], data: bytes, source: str) -> Any:
    return _parse_document(kind, data, source)


def _copied(parse: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
    """Return `parse` with a memory; whoever asks may take entries out of the object that comes back."""
    known = lru_cache(maxsize=_SIZE)(parse)

    def loads(data: bytes) -> Any:
        found = known(data)
        if isinstance(found, dict):
            return dict(found)
        return found

    return loads


def _shared(parse: Callable[[bytes, Any], Any]) -> Callable[[bytes, Any], Any]:
    """Return the parser of weight files' headers with a memory; whoever asks gets metadata of its own."""
    known = lru_cache(maxsize=_SIZE)(lambda header: parse(header, {}))

    def parse_header(header: bytes, alike: Any) -> Any:
        metadata, tensors = known(header)
        return dict(metadata), tensors

    return parse_header


@contextmanager
def remembered() -> Iterator[None]:
    """Remember, within the context, documents as parsed, keys as parsed, headers, and what privacy costs."""
    with ExitStack() as stack:
        for owner, name in _PURE:
            stack.enter_context(patch.object(owner, name, lru_cache(maxsize=_SIZE)(getattr(owner, name))))
        stack.enter_context(patch.object(memory, "is_key", lru_cache(maxsize=_SIZE)(is_key)))
        stack.enter_context(patch.object(memory, "check_key", lru_cache(maxsize=_SIZE)(check_key)))
        stack.enter_context(patch.object(layout, "_parse_header", _shared(layout._parse_header)))
        stack.enter_context(patch.object(strict_json, "loads", _copied(strict_json.loads)))
        stack.enter_context(patch.object(Document, "from_bytes", classmethod(_document)))
        yield
