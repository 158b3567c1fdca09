"""Memoize pure functions of the code under test, which thousands of simulated runs call with the same arguments."""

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
_PURE_FUNCTIONS: tuple[tuple[Any, str], ...] = (
    (keys, "parse"),
    (accounting, "gaussian_epsilon"),
    (ornstein_uhlenbeck, "gaussian_mu"),
    (noise, "gaussian_mu"),
)
_CACHE_SIZE = 1 << 14  # one run creates a few hundred documents


@lru_cache(maxsize=_CACHE_SIZE)
def _parse_document_cached(kind: type[Document], data: bytes, source: str) -> Any:
    return _parse_document(kind, data, source)


def _memoize_json(parse: Callable[[bytes], Any]) -> Callable[[bytes], Any]:
    """Memoize a JSON parser. Dictionaries are copied, because callers may remove entries."""
    cached_parse = lru_cache(maxsize=_CACHE_SIZE)(parse)

    def loads(data: bytes) -> Any:
        value = cached_parse(data)
        if isinstance(value, dict):
            return dict(value)
        return value

    return loads


def _memoize_headers(parse: Callable[[bytes, Any], Any]) -> Callable[[bytes, Any], Any]:
    """Memoize the parser of weight file headers. Each caller gets its own copy of the metadata."""
    # The parser's second argument is its own cache, which does not affect the result.
    cached_parse = lru_cache(maxsize=_CACHE_SIZE)(lambda header: parse(header, {}))

    def parse_header(header: bytes, cache: Any) -> Any:
        metadata, tensors = cached_parse(header)
        return dict(metadata), tensors

    return parse_header


@contextmanager
def memoized() -> Iterator[None]:
    """Memoize privacy costs and the parsing of documents, keys and headers within the context."""
    memoize = lru_cache(maxsize=_CACHE_SIZE)
    with ExitStack() as stack:
        for owner, name in _PURE_FUNCTIONS:
            function = getattr(owner, name)
            stack.enter_context(patch.object(owner, name, memoize(function)))
        stack.enter_context(patch.object(memory, "is_key", memoize(is_key)))
        stack.enter_context(patch.object(memory, "check_key", memoize(check_key)))
        stack.enter_context(patch.object(layout, "_parse_header", _memoize_headers(layout._parse_header)))
        stack.enter_context(patch.object(strict_json, "loads", _memoize_json(strict_json.loads)))
        stack.enter_context(patch.object(Document, "from_bytes", classmethod(_parse_document_cached)))
        yield
