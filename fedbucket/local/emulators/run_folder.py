"""The folder of an emulated run. The buckets end with their emulators, so its rounds cannot resume."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.settings import FederationSettings
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lock import lock_run

_MARKER_FILE = ".emulated"  # an empty file, which shows that an emulated run wrote the folder
_SUBFOLDERS = ("buckets", "private", "embedded")


@dataclass(frozen=True)
class EmulatedRun(RunFolder):
    """A run whose clients were deployed as in a cloud."""

    @property
    def is_emulated(self) -> bool:
        """Whether an emulated run has written this folder."""
        return (self.path / _MARKER_FILE).exists()

    @property
    def logs(self) -> Path:
        """The folder with each party's log."""
        return self.path / "logs"

    @property
    def client_files(self) -> Path:
        """The folder with the settings for the users' own scripts."""
        return self.path / "clients"

    @property
    def environment_file(self) -> Path:
        """The shell script that points the SDKs at the emulator."""
        return self.path / "environment.sh"

    @property
    def dead_letters(self) -> Path:
        """The file that lists the events that no function could handle."""
        return self.path / "dead-letters.jsonl"

    @property
    def emulation_file(self) -> Path:
        """The file that says where and when the parties ran. It is written once the buckets are completely copied."""
        return self.path / "emulation.json"

    def trial_holdout_key(self, client: str, settings: FederationSettings) -> None:
        """Return None, so that the client's ledger supplies the key that selects the held-out rows.

        The emulated clients split their rows by that key. Any other key would score models on training rows.
        """


@contextmanager
def claim_folder(run: EmulatedRun, keep_earlier: bool) -> Iterator[Path | None]:
    """Lock the folder, and clear it of an earlier emulated run.

    This yields the folder to which the earlier run was moved, or None if nothing was kept.

    Raises:
        RunStopped: the folder is in use, or the run would overwrite files that no emulated run has written.
    """
    run_paths = [run.path / name for name in _SUBFOLDERS]
    run_paths += [run.logs, run.client_files, run.environment_file, run.dead_letters, run.emulation_file]
    run_paths += [run.rounds, *run.results]
    existing = [path for path in run_paths if path.exists()]
    if existing and not run.is_emulated:
        raise RunStopped(f"{existing[0]} is not from an emulated run: choose another folder with --out")
    run.path.mkdir(parents=True, exist_ok=True)
    with lock_run(run):
        if run.is_emulated:  # fedbucket 0.13 and earlier left the unpacked functions here
            existing += run.path.glob("functions")
        earlier = _move_aside(run, existing)
        # A run copies its buckets into the folder when it ends. An earlier run without that copy is not kept.
        is_kept = keep_earlier and (earlier / "buckets").exists()
        if is_kept:
            (earlier / _MARKER_FILE).touch()
        else:
            shutil.rmtree(earlier)
        (run.path / _MARKER_FILE).touch()
        run.logs.mkdir(mode=0o700)  # an error may quote a URL with the emulator's secret
        yield earlier if is_kept else None


def _move_aside(run: EmulatedRun, paths: list[Path]) -> Path:
    """Move `paths` into a new subfolder "earlier-N" of the run, and return that subfolder."""
    number = 1
    while (run.path / f"earlier-{number}").exists():
        number += 1
    target = run.path / f"earlier-{number}"
    target.mkdir()
    for path in paths:
        path.rename(target / path.name)
    return target
