"""The CPU time and the bytes of one round with secure aggregation, by the number of sites.

    python -m benchmarks.masked_round --sites 3 --sites 20 --sites 100

The model has 1,000 weights, so nearly all of the cost is that of the masks' secret shares. No site is absent, and none
trains. The production handlers run in one process with buckets in memory, and the times are medians. Set
OMP_NUM_THREADS=1 for one thread. The `estimated` figures are those of the warning about studies of over 100 sites.
"""

import time
from pathlib import Path
from statistics import median

import click

from benchmarks.printing import publish
from benchmarks.secure.masking import NAME, Round, Task
from fedbucket.protocol import keys
from fedbucket.protocol.masking.cost import estimate_seconds

_WEIGHTS = 1000


def measure(sites: int) -> dict[str, float]:
    """Run a round, check its result, and return its CPU seconds and bytes."""
    round_ = Round(Task(clients=sites, dropped=0, parameters=_WEIGHTS))
    start = time.process_time()
    site_seconds = sum(round_.upload(client) for client in round_.present)
    round_.aggregate()  # fixes the list of updates and requests the shares
    site_seconds += sum(round_.answer(client) for client in round_.present)
    round_.aggregate()  # removes the masks and writes the model
    total_seconds = time.process_time() - start
    round_.check()

    first = round_.present[0]
    upload = round_.store.stat(str(keys.Answer(NAME, first, 0))).size
    answer = round_.store.stat(str(keys.UnmaskAnswer(NAME, first, 0))).size
    request = round_.store.stat(str(keys.UnmaskRequest(NAME, first, 0))).size
    return {
        "site_s": site_seconds / sites,
        "coordinator_s": total_seconds - site_seconds - sum(round_.noise_seconds),
        "total_s": total_seconds,
        "site_upload_bytes": upload + answer,
        "site_request_bytes": request,
        "total_bytes": sites * (upload + answer + request),
    }


@click.command()
@click.option("--sites", "site_counts", multiple=True, type=click.IntRange(min=3), default=(3, 20, 100))
@click.option("--repeats", type=click.IntRange(min=1), default=3, show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(site_counts: tuple[int, ...], repeats: int, out: Path | None) -> None:
    """Measure, and write the figures as JSON."""
    measure(sites=3)  # a warm-up, for the imports
    rows = []
    for sites in site_counts:
        runs = [measure(sites) for _ in range(repeats)]
        medians = {name: round(median(run[name] for run in runs), 4) for name in runs[0]}
        site_seconds, coordinator_seconds = estimate_seconds(sites)
        estimated = {"site_s": round(site_seconds, 4), "coordinator_s": round(coordinator_seconds, 4)}
        rows.append({"sites": sites, **medians, "estimated": estimated})
    publish({"rows": rows, "conditions": {"weights": _WEIGHTS, "repeats": repeats}}, out)


if __name__ == "__main__":
    main()
