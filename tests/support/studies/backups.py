"""Back up and restore a member's private state."""

from tests.support.stores.buckets import contents


def back_up(consortium, prefix=""):
    """Return a function that rolls back alder's private buckets, by removing all newer objects under `prefix`."""
    saved = [(bucket, contents(bucket)) for bucket in (consortium.states["alder"], consortium.approvals["alder"])]

    def restore():
        for bucket, before in saved:
            for key in contents(bucket).keys() - before.keys():
                if key.startswith(prefix):
                    bucket.remove(key)

    return restore
