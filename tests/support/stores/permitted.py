"""Store wrappers that enforce the permissions which a deployment grants to each party."""

from fedbucket.protocol import keys
from fedbucket.protocol.errors import AccessDenied
from fedbucket.protocol.stores import Store
from tests.support.stores.watched import WatchedStore

_CREATING = ("create", "begin", "write", "commit")  # the last three are the stages of a streamed upload


def restrict_access(store: Store, read: tuple[str, ...], create: tuple[str, ...]) -> Store:
    """Allow creating objects only under the prefixes in `create`, and every other call only under those in `read`."""

    def before(call: str) -> int:
        method, _, key = call.partition(" ")
        allowed_prefixes = create if method in _CREATING else read
        if not key.startswith(allowed_prefixes):
            raise AccessDenied(f"403: {call}; granted are read {read}, create {create}")
        return 0  # `WatchedStore` passes this value to its second hook, which ignores it

    return WatchedStore(store, before, lambda number: None)


def parent_bucket_of_client(store: Store, client: str, federation: str = "orchard") -> Store:
    """Return the parent bucket with a client's permissions."""
    uploads = keys.updates(federation, client)
    return restrict_access(store, read=(f"{federation}/public/", uploads), create=(uploads,))


def parent_bucket_of_parent(store: Store, federation: str = "orchard") -> Store:
    """Return the parent bucket with the parent's permissions, which include listing all federations."""
    return restrict_access(store, read=("",), create=(f"{federation}/public/", f"{federation}/rounds/"))


def inbox_of_client(store: Store, federation: str = "orchard") -> Store:
    """Return an inbox with its client's permissions."""
    return restrict_access(store, read=(f"{federation}/inbox/",), create=())


def inbox_of_parent(store: Store, federation: str = "orchard") -> Store:
    """Return an inbox with the parent's permissions."""
    return restrict_access(store, read=(f"{federation}/inbox/",), create=(f"{federation}/inbox/",))
