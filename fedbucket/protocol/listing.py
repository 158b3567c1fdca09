"""List the objects of one kind in a store."""

from typing import TypeVar

from fedbucket.protocol import keys
from fedbucket.protocol.stores import ObjectInfo, Store

_Key = TypeVar("_Key", bound=keys.Key)


def list_keys(store: Store, prefix: str, kind: type[_Key]) -> dict[_Key, ObjectInfo]:
    """Return the parsed keys of class `kind` under `prefix`, with each object's metadata. Other objects are skipped."""
    objects: dict[_Key, ObjectInfo] = {}
    for info in store.list(prefix):
        key = keys.parse(info.key)
        if isinstance(key, kind):
            objects[key] = info
    return objects
