"""The scratch folders into which a local run downloads tables. All processes of the run share these folders.

A process holds a `Lease` on each folder that it uses, which keeps the folder from being deleted.
"""

from collections import defaultdict
from pathlib import Path

from fedbucket.client.data import choose_download_scratch
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.settings import ClientSettings
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.scratch import Lease, delete_abandoned, scratch_root

_leases: defaultdict[Path, dict[Path, Lease]] = defaultdict(dict)  # this process's leases, by run and scratch root


def lease_downloads(run: RunFolder, client: ClientSettings | None = None) -> Path:
    """Return the download folder for a client's table, or for the test set if `client` is None.

    The folder exists until `release_downloads` is called.
    """
    root = scratch_root(choose_download_scratch(client) if client else None)
    leases = _leases[run.path]
    if root not in leases:
        leases[root] = Lease(root, f"run-{sha256(bytes(run.path))}")
    return leases[root].path / "files"


def release_downloads(run: RunFolder) -> None:
    """Delete a run's downloads, once its workers have ended."""
    for lease in _leases.pop(run.path, {}).values():
        lease.release()
    delete_abandoned(scratch_root())  # deletes the folders that only the workers had leased
