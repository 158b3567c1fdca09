"""Count the used and excluded rows of a local run that trains with the built-in table task.

Its clients upload only trained weights, without row counts, so the counts are read directly from the clients' files.
"""

from collections import Counter
from typing import Any

from fedbucket.client import consent
from fedbucket.client.data import client_source
from fedbucket.client.started_reading import keep_started_reading
from fedbucket.learners.results.flow_results import describe_flow, read_absences
from fedbucket.learners.results.intervals import estimate_from_sd
from fedbucket.reports.runs.downloads import lease_downloads
from fedbucket.reports.runs.folder import FederationFolder, RunFolder
from fedbucket.tables.rows.columns import read_split


def count_local_rows(federation: FederationFolder, run: RunFolder, round_: int) -> dict[str, Any]:
    """Return the entries `row_flow` and `tables` of summary.json, counted in the clients' files.

    The result is empty unless all clients use the built-in table task.
    """
    settings = federation.settings
    tasks = {consent.require_agreement(client, settings.name).task for client in federation.clients.values()}
    if settings.table is None or settings.uses_sums or tasks != {"table"}:
        return {}

    counts = Counter[str]()
    for client in federation.clients.values():
        reading = keep_started_reading(client, settings, run.state(client.id))
        source = client_source(federation.client_folder, reading, lease_downloads(run, client))
        split = read_split(source, settings.table)
        # A client trains on at most as many rows as it has declared.
        used = min(len(split.training), settings.declared(client.id).examples)
        counts.update(split.left_out._asdict())  # a Counter's update adds to its counts
        beyond_declared_size = len(split.training) - used
        counts.update(undeclared=beyond_declared_size, used=used, held_out=len(split.held_out))
    exact_counts = {category: estimate_from_sd(count, error=0.0) for category, count in counts.items()}
    absences = read_absences(run.parent, settings, plan=(), round_=round_)  # only a study of sums has a plan
    return describe_flow(settings, exact_counts, absences, is_local=True)
