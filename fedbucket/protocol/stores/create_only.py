"""Check that a bucket refuses to overwrite an object.

Receipts, cohorts and privacy ledgers rely on conditional writes: of two writers of one key, exactly one succeeds. Some
S3-compatible stores and proxies accept `If-None-Match: *` and ignore it.
"""

from contextlib import suppress

from fedbucket.protocol import keys
from fedbucket.protocol.errors import StoreError
from fedbucket.protocol.stores.cloud import CloudStore
from fedbucket.protocol.stores.protocol import Store

OVERWRITES = "it overwrote an existing object although the request was conditional (If-None-Match: *)"
REMEDY = "use a store that supports conditional writes, and no proxy that drops the header"


def require_create_only(store: Store, prefix: str, name: str) -> None:
    """Raise StoreError if the bucket overwrites objects. Folders and memory are create-only by construction.

    Args:
        prefix: a prefix under which the caller may create objects, ending in a slash; "" for the top level.
        name: a random identifier for the test object. The object is deleted afterwards, if the caller may delete it.
    """
    if not isinstance(store, CloudStore):
        return
    key = keys.probe(prefix, f"{name}-create-only")
    is_create_only = store.refuses_overwrite(key)
    with suppress(StoreError):
        store.remove(key)
    if not is_create_only:
        raise StoreError(
            f"{store.url} cannot be used: {OVERWRITES}. Receipts and privacy ledgers depend on that condition: {REMEDY}"
        )
