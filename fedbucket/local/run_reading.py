"""Find the reading of cells with which the sites of a local run have started."""

from fedbucket.client.started_reading import with_started_reading
from fedbucket.protocol.settings import FileFormat
from fedbucket.reports.runs.folder import FederationFolder, RunFolder


def find_run_reading(federation: FederationFolder, run: RunFolder) -> int:
    """Return the oldest `reading_version` among the sites; raises RetiredStudy or UpgradeNeeded if one is unknown."""
    versions = []
    for name, client in federation.clients.items():
        started = with_started_reading(client, federation.settings, run.state(name))
        versions.append((started.file or FileFormat()).reading_version)
    return min(versions)
