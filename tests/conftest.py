"""Settings of the whole suite."""

import atexit
import gc
import importlib
import os
import secrets
import shutil
import socket
import tempfile
from collections import defaultdict
from collections.abc import Generator
from multiprocessing import forkserver

import numpy as np
import pytest
from hypothesis import settings

from tests.support.sampling import choose_covering, spread_out
from tests.support.seeded import NOISE_SEED, seed_noise

pytest.register_assert_rewrite("tests.support.stores.contract")

# torch reads this on import. The tests' tensors are too small to gain from more threads.
os.environ.setdefault("OMP_NUM_THREADS", "1")

METADATA_SERVERS = {"169.254.169.254", "metadata.google.internal"}
resolve = socket.getaddrinfo


def resolve_all_but_metadata(host, *arguments, **options):
    if host in METADATA_SERVERS:
        raise socket.gaierror(socket.EAI_NONAME, "the tests do not reach a real metadata server")
    return resolve(host, *arguments, **options)


# No SDK may look for credentials at a real metadata server. Environment variables disable that in child processes.
# This process must still reach the emulated server through its proxy. google-auth reads NO_GCE_CHECK only on import,
# so it is imported before the variable is set.
socket.getaddrinfo = resolve_all_but_metadata
os.environ.pop("NO_GCE_CHECK", None)
importlib.import_module("google.auth.compute_engine")
os.environ["NO_GCE_CHECK"] = os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

# All local runs of this process share one fork server, which preloads only what the first run needs. The workers of
# every later run would import the rest again. Commands in child processes keep the product's own list.
SHARED_PRELOADS = [
    "dp_accounting.pld",
    "pandas",
    "scipy.special",
    "fedbucket.tables.formats.arrow",
    "fedbucket.table_models.additive.kind",
    "fedbucket.table_models.regression.kind",
    "fedbucket.networks.pytorch.site",
]
set_preloads = forkserver.set_forkserver_preload


def set_preloads_of_all_runs(modules, **options):
    set_preloads([*SHARED_PRELOADS, *modules], **options)


forkserver.set_forkserver_preload = set_preloads_of_all_runs

# Clients report their health, and members index their ledgers, in this folder. Tests must not fill the user's own.
_STATE_HOME = tempfile.mkdtemp(prefix="fedbucket-state-")
os.environ["XDG_STATE_HOME"] = _STATE_HOME
atexit.register(shutil.rmtree, _STATE_HOME, ignore_errors=True)

# Hypothesis draws the same examples on every run, so that a new failure means a change in the code.
# `--hypothesis-profile=explore` draws more examples, at random.
settings.register_profile("repeatable", derandomize=True, deadline=None)
settings.register_profile("explore", max_examples=2000, deadline=None)
settings.load_profile("repeatable")

# The simulation gets a new seed on every run, which all processes of that run share.
SEED = os.environ.setdefault("FEDBUCKET_SIMULATION_SEED", str(secrets.randbelow(2**40)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Seed a test's noise from its parameters only, so that moving or renaming the test does not change it."""
    _, _, parameters = item.name.partition("[")
    with seed_noise(("test", parameters)):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef) -> Generator[None, object, object]:
    """Give a shared fixture the same noise, whichever test asks for it first."""
    if fixturedef.scope == "function":
        return (yield)
    with seed_noise(fixturedef.argname):
        return (yield)


def pytest_report_header() -> str:
    """Print the seeds."""
    return f"simulation: FEDBUCKET_SIMULATION_SEED={SEED}; noise: FEDBUCKET_NOISE_SEED={NOISE_SEED}"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the cases of each `sampled` test as `slow`, except a few that together use every parameter value.

    With `sampled(cases=N)`, only N of those stay.
    """
    grids = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled") and not item.get_closest_marker("slow"):
            grids[item.parent, item.originalname].append(item)
    for grid in grids.values():
        # Parameter values need not be hashable, so they are compared by identity.
        cases = []
        for item in grid:
            parameters = item.callspec.params
            cases.append({(name, id(value)) for name, value in parameters.items()})
        limit = grid[0].get_closest_marker("sampled").kwargs.get("cases", len(grid))
        redundant_indices = set(range(len(grid))) - spread_out(sorted(choose_covering(cases)), limit)
        for index in redundant_indices:
            grid[index].add_marker(pytest.mark.slow)


def pytest_collection_finish() -> None:
    """Exclude the modules and tests from garbage collection, because they live until the end."""
    gc.freeze()


def _fail_skipped(report: pytest.TestReport | pytest.CollectReport) -> None:
    report.outcome = "failed"
    report.longrepr = f"skipped, under FEDBUCKET_NO_SKIPS: {report.longrepr}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Under FEDBUCKET_NO_SKIPS a test that cannot be run on this machine fails."""
    report = yield
    if report.skipped and "FEDBUCKET_NO_SKIPS" in os.environ and not hasattr(report, "wasxfail"):
        _fail_skipped(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Under FEDBUCKET_NO_SKIPS a module that is skipped as a whole fails, too."""
    report = yield
    if report.skipped and "FEDBUCKET_NO_SKIPS" in os.environ:
        _fail_skipped(report)
    return report


@pytest.fixture
def generator():
    return np.random.default_rng(20240229)


@pytest.fixture
def normals(generator):
    """A seeded source of standard normal noise. Production code never uses one."""
    return generator.standard_normal
