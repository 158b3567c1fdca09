"""Record the scenarios' outputs for a commit or the working tree, in a process that imports only that version."""

import fcntl
import os
import shutil
import subprocess
import sys
from hashlib import sha256
from importlib.metadata import distributions
from pathlib import Path

import click

ROOT = Path(__file__).resolve().parents[2]
_SOURCE_FOLDERS = ("fedbucket", "aggregator", "gcp_function", "azure_function")
_RECORDING_CODE = (
    "reference/recorder.py",
    "reference/scenarios.py",
    "reference/inputs.py",
    "reference/transcript.py",
    "support/seeded/sitecustomize.py",
)
_ENVIRONMENT = {
    "PATH": os.defpath,
    "LC_ALL": "C.UTF-8",
    "TZ": "UTC",
    "COLUMNS": "100",
    "USER": "reference",
    "PYTHONHASHSEED": "0",
    "PYTHONUNBUFFERED": "1",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
}


def record_commit(revision, names, cache):
    """Record the scenarios that the cache lacks, and return the folder of the commit's recordings."""
    commit = _run_git("rev-parse", "--verify", f"{revision}^{{commit}}").decode().strip()
    folder = cache / commit[:12]
    recordings = folder / _digest_conditions()
    recordings.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        missing = [name for name in names if not (recordings / name).exists()]
        if missing:
            source = folder / "source"
            source.mkdir(exist_ok=True)
            archive = _run_git("archive", commit, *_SOURCE_FOLDERS)
            subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
            _record(source, recordings, missing)
    return recordings


def record_working_tree(names):
    """Record the scenarios again, outside the cache, which several checkouts may share."""
    recordings = ROOT / ".cache/reference/working-tree"
    shutil.rmtree(recordings, ignore_errors=True)
    recordings.mkdir(parents=True)
    _record(ROOT, recordings, names)
    return recordings


def _record(source, recordings, names):
    click.echo(f"Recording {source}", err=True)
    # fedbucket is imported from `source`, which comes first. The recorder and its scenarios come from this checkout.
    environment = _ENVIRONMENT | {"PYTHONPATH": f"{source}{os.pathsep}{ROOT}"}
    command = [sys.executable, "-m", "tests.reference.recorder", source, recordings, *names]
    if subprocess.run(command, cwd=source, env=environment, stdin=subprocess.DEVNULL, check=False).returncode != 0:
        raise click.ClickException(f"{source} could not be recorded")


def _digest_conditions():
    """Return a digest of a recording's inputs other than the commit: the scenarios, Python and the libraries."""
    libraries = {(library.name, library.version) for library in distributions() if library.name != "fedbucket"}
    digest = sha256(f"{sys.version} {sorted(libraries)}".encode())
    for name in _RECORDING_CODE:
        digest.update((ROOT / "tests" / name).read_bytes())
    return digest.hexdigest()[:8]


def _run_git(*words):
    result = subprocess.run(["git", *words], cwd=ROOT, capture_output=True, check=False)
    if result.returncode:
        raise click.ClickException(f"git {' '.join(words)}: {result.stderr.decode().strip()}")
    return result.stdout
