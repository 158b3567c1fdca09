"""Buckets: one small protocol, a module a backend, and `open_store`, which finds the backend of a URL."""

from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any

from fedbucket.exchange.errors import AlreadyExists, DifferentContent, NotFound, SettingsError
from fedbucket.exchange.stores import urls
from fedbucket.exchange.stores.protocol import (
    ANY_SIZE,
    READ_LIMIT,
    ObjectInfo,
    PrunableStore,
    Readable,
    Store,
    Writer,
    is_key,
)

if TYPE_CHECKING:
    from fedbucket.exchange.settings import Identity  # which read the table of URLs

__all__ = [
    "ANY_SIZE",
    "READ_LIMIT",
    "ObjectInfo",
    "PrunableStore",
    "Readable",
    "Store",
    "Writer",
    "exists",
    "is_key",
    "open_store",
    "put",
]


def open_store(url: str, identities: "Sequence[Identity]" = ()) -> PrunableStore:
    """Return the bucket at `url`; raises SettingsError for a URL of no known kind, or a name that no bucket has.

    `exchange.stores.urls` has the kinds. A cloud's URL may go on with a prefix, which then begins every key; a URL in
    memory is the same bucket whenever it is opened in this process. Credentials and endpoints are each SDK's own
    affair, and its module says which. Where the `bucket` of one of `identities` is the URL, or what the URL begins with
    up to a slash, that identity is used. Of several the longest counts.
    """
    expected = urls.examples(lambda scheme: f"{scheme.example}[/prefix]" if scheme.extra else scheme.example)
    if (found := urls.split(url)) is None:
        raise SettingsError("store", [f"{url!r}: expected {expected}"])
    scheme, bucket, prefix = found
    try:
        # Imported here: an SDK is a good part of a function's cold start, and is installed only where it is needed.
        module: Any = import_module(f"{__name__}.{scheme.module}")
        store: PrunableStore = module.open_url(url, bucket, prefix, _fitting(url, scheme, identities))
    except ValueError as error:  # from an SDK, or from the grammar of a path
        raise SettingsError("store", [f"{url!r}: expected {expected}: {error}"]) from error
    except ModuleNotFoundError as error:
        extra = urls.extra_of(str(error.name)) or scheme.extra
        raise SettingsError("store", [f"{url!r}: {error.name} is missing: pip install 'fedbucket[{extra}]'"]) from error
    return store


def _fitting(url: str, scheme: urls.Scheme, identities: "Sequence[Identity]") -> "Identity | None":
    path = f"{url.rstrip('/')}/"
    fitting = [
        each for each in identities if each.trust == scheme.trust and path.startswith(f"{each.bucket.rstrip('/')}/")
    ]
    return max(fitting, key=lambda each: len(each.bucket), default=None)


def put(store: Store, key: str, data: bytes) -> None:
    """Create an object, or find it there with the same bytes, which is as good.

    Raises:
        DifferentContent: the key is taken by other bytes.
    """
    try:
        store.create(key, data)
    except AlreadyExists:
        if store.read(key, limit=max(READ_LIMIT, len(data))) != data:
            raise DifferentContent(f"{key} in {store.url} already exists with different content") from None


def exists(store: Store, key: str) -> bool:
    """Return whether an object has that key."""
    try:
        store.stat(key)
    except NotFound:
        return False
    return True
