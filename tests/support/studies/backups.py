"""Back up and restore a member's private state."""

from tests.support.stores.buckets import contents


def back_up(consortium, prefix=""):
    """Back up the private buckets of the member "alder", and return a function that restores the backup.

    Restoring removes the objects under `prefix` that were created after the backup.
    """
    buckets = (consortium.states["alder"], consortium.approvals["alder"])
    saved = [(bucket, contents(bucket)) for bucket in buckets]

    def restore():
        for bucket, before in saved:
            for key in contents(bucket).keys() - before.keys():
                if key.startswith(prefix):
                    bucket.remove(key)

    return restore
