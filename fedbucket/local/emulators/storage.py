"""Start a storage emulator for each cloud that an emulated federation uses, and create and fill the buckets."""

import os
import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any
from urllib.request import getproxies

from fedbucket.local.emulators.events.router import Router
from fedbucket.local.emulators.placement import Placement
from fedbucket.local.emulators.results import copy_objects
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.local.emulators.stores.processes import Emulator, azure_emulator, gcs_emulator, s3_emulator
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.triggers.events import ObjectCreated, from_event_grid
from fedbucket.reports.runs.folder import RunFolder

_SECRET_BYTES = 16


@contextmanager
def running_storage(
    placement: Placement, run: RunFolder, router: Router, on_created: Callable[[ObjectCreated], None]
) -> Iterator[list[Emulator]]:
    """Run the emulators with all buckets, and point this process and its children at them.

    The buckets hold rows, so each emulator demands a secret that only its environment variables contain.

    Args:
        run: the run's folder, with the clients' new ledgers. The ledgers and the data are copied into the buckets.
        on_created: called from an emulator's thread with each new object, after the router is notified.
    """

    def on_gcs_object(resource: Mapping[str, Any]) -> None:
        router.gcs_object(resource)
        on_created(ObjectCreated(resource["bucket"], resource["name"], id=""))

    def on_azure_blob(event: Mapping[str, Any]) -> None:
        router.blob(event)
        for created in from_event_grid(event):
            on_created(created)

    secret = secrets.token_hex(_SECRET_BYTES)  # Azurite has a random key of its own
    factories = {
        "gcp": lambda: gcs_emulator(on_gcs_object, secret=secret),
        "azure": lambda: azure_emulator(on_azure_blob),
        "own hardware": lambda: s3_emulator(secret),
    }
    with ExitStack() as stack:
        needed = sorted({placement.parent, *placement.places.values()})
        emulators = [stack.enter_context(factories[place]()) for place in needed]
        stack.enter_context(in_environment(list_variables(emulators)))
        if "own hardware" in needed:
            from fedbucket.protocol.stores.s3 import forget_login

            forget_login()  # each run has its own secret
            stack.callback(forget_login)
        _fill_buckets(placement, run)
        yield emulators


def list_variables(emulators: list[Emulator]) -> dict[str, str]:
    """Return the environment variables that point the SDKs at the emulators, bypassing any proxy."""
    variables: dict[str, str] = {}
    for emulator in emulators:
        variables.update(emulator.environment)

    proxies = getproxies()
    exempt = [host for host in proxies.get("no", "").split(",") if host]  # "no" holds the variable no_proxy
    has_proxy = "http" in proxies or "all" in proxies
    is_loopback_exempt = "127.0.0.1" in exempt or "*" in exempt
    if has_proxy and not is_loopback_exempt:
        variables["no_proxy"] = ",".join([*exempt, "127.0.0.1"])
    return variables


@contextmanager
def in_environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables within the context: the SDKs read their endpoints from them."""
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def _fill_buckets(placement: Placement, run: RunFolder) -> None:
    for url in placement.buckets():
        make_bucket(url)
    for client in placement.places:
        data = open_store(placement.data(client))
        for key, path in placement.data_objects(client):
            data.create(key, path.read_bytes())
        copy_objects(run.state(client), open_store(placement.state(client)))
