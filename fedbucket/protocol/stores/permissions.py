"""Test the caller's permissions in a bucket by trying them on probe objects. Nothing else is created or deleted."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Literal, cast

from fedbucket.protocol import keys
from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.stores.protocol import PrunableStore, Store

Action = Literal["list", "create in", "delete from"]


def try_action(act: Action, store: Store, prefix: str, name: str) -> None:
    """Try an action once; raises AccessDenied without the permission, and another StoreError if that is unclear.

    Args:
        prefix: a key prefix that ends with a slash, or "".
        name: the name of the probe to create, or of an earlier one to delete.
    """
    _ACTIONS[act](store, prefix, name)


def _list(store: Store, prefix: str, _: str) -> None:
    next(iter(store.list(prefix)), None)


def _create(store: Store, prefix: str, name: str) -> None:
    with suppress(AlreadyExists):
        store.create(keys.probe(prefix, name), b"")


def _delete(store: Store, prefix: str, name: str) -> None:
    prunable_store = cast(PrunableStore, store)  # every backend implements it, though no step uses it
    prunable_store.remove(keys.probe(prefix, name))


_ACTIONS: Mapping[Action, Callable[[Store, str, str], None]] = {
    "list": _list,
    "create in": _create,
    "delete from": _delete,
}
