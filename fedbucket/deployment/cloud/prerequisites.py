"""Check the region and the Azure CLI before a deployment, which would otherwise fail after creating its storage."""

import json
import logging
import shutil
import subprocess

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice

log = logging.getLogger(__name__)

AZURE_CLI = (2, 87)
"""The minimum version of the Azure CLI.

Older versions hang after `config-zip` has uploaded the code: they poll the function app's health over HTTP, and the app
blocks all inbound requests.
"""

# The regions known to have Cloud Scheduler, from https://cloud.google.com/scheduler/docs/locations. Google keeps adding
# regions, so an explicit --timer-region is never refused.
_SCHEDULER_REGIONS = {
    "asia": "east1 east2 northeast1 northeast2 northeast3 south1 south2 southeast1 southeast2 southeast3",
    "australia": "southeast1",
    "europe": "central2 west1 west2 west3 west4 west6 west12",
    "me": "central1 central2 west1",
    "northamerica": "northeast1 northeast2",
    "southamerica": "east1",
    "us": "central1 east1 east4 west1 west2 west3 west4",
}
_WITHOUT_SCHEDULER = {"europe-north1"}


def require_scheduler(region: str) -> None:
    """Raise SettingsError for a Google Cloud region known to lack Cloud Scheduler, and warn if that is unknown."""
    scheduler_regions = _list_scheduler_regions(region)
    if region not in scheduler_regions:
        nearby = ", ".join(scheduler_regions) or "europe-west1"
        problem = (
            f"{region} is not known to have Cloud Scheduler, which runs the timer. Add --timer-region with a region "
            f"that `gcloud scheduler locations list` shows, such as {nearby}. Data and functions stay in {region}"
        )
        if region in _WITHOUT_SCHEDULER:
            raise SettingsError("--region", [problem])
        log.warning("%s", Notice("cloud-setup", problem).line)


def warn_of_timer_region(region: str) -> None:
    """Warn if the region that the user has chosen for the timer may lack Cloud Scheduler."""
    if region not in _list_scheduler_regions(region):
        advice = "check that `gcloud scheduler locations list` shows it before you apply"
        notice = Notice("cloud-setup", f"--timer-region {region} is not known to have Cloud Scheduler: {advice}")
        log.warning("%s", notice.line)


def _list_scheduler_regions(near: str) -> list[str]:
    """Return the regions with Cloud Scheduler in the same area, such as "europe", as the region `near`."""
    area = near.partition("-")[0]
    return [f"{area}-{place}" for place in _SCHEDULER_REGIONS.get(area, "").split()]


def require_azure_cli() -> None:
    """Raise SettingsError unless the installed Azure CLI can publish the functions."""
    needed = f"version {AZURE_CLI[0]}.{AZURE_CLI[1]} or later"
    program = shutil.which("az")
    if program is None:
        raise SettingsError("az", [f"is not installed: install the Azure CLI, {needed}, and rerun"])
    try:
        process = subprocess.run([program, "version", "--output", "json"], stdout=subprocess.PIPE, check=True)
        version = json.loads(process.stdout)["azure-cli"]
        major, minor = map(int, version.split(".")[:2])
    except (OSError, subprocess.CalledProcessError, ValueError, LookupError, TypeError) as error:
        raise SettingsError("az", [f"`az version` gave no version: install {needed}, and rerun"]) from error
    if (major, minor) < AZURE_CLI:
        problem = (
            f"expected {needed}, got {major}.{minor}, which never finishes publishing the functions. Run `az upgrade`, "
            "and rerun. Nothing was applied"
        )
        raise SettingsError("az", [problem])
