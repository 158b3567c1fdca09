"""The settings of the parent's functions: `parent.toml`."""

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import Count, Seconds, WatchedUrl
from fedbucket.protocol.settings.identity import Identity


class ParentSettings(Document):
    """The parent's own settings."""

    bucket: WatchedUrl
    """The parent bucket; one set of functions serves all federations in it."""
    time_limit: Seconds = 540
    """Seconds that a function may run. While one call aggregates, other calls wait that long before they aggregate the
    same round."""
    workers: Count = 1
    """Threads for aggregation. Use as many as the function has cores."""
    identity: tuple[Identity, ...] = ()
    """The identities with which the functions access clients' buckets in another cloud."""
