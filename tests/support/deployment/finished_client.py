"""A client of a finished run, and commands that run without torch."""

import shutil
import subprocess
import sys

from fedbucket.client.holdout_key import public_holdout_key
from fedbucket.protocol.settings import read_federation


def deploy(run, folder):
    """Copy the parent bucket and the data and state of the client "a" into `folder`, and return its client.toml."""
    study = run.parents[1] / "study"  # `run` is ROOT/runs/study, and its settings are in ROOT/study
    shutil.copytree(run / "buckets/parent", folder / "parent")
    shutil.copytree(run / "private/a", folder / "state")
    shutil.copy(study / "clients/a.csv", folder)
    digest = read_federation(study / "federation.toml").sha256
    settings = (study / "clients/a.toml").read_text()
    state = (folder / "state").as_uri()
    parent = (folder / "parent").as_uri()
    agreement_lines = f'parent = "{parent}"\nsettings_sha256 = "{digest}"\n'
    # `state` is a top-level setting, so it goes first. The other lines extend [[agreement]], the file's last section.
    (folder / "client.toml").write_text(f'state = "{state}"\n{settings}{agreement_lines}')
    return folder / "client.toml"


def hold_out_as_the_run(monkeypatch):
    """Give the deployed client the public hold-out key of the trial run, instead of its ledger's secret one."""
    monkeypatch.setattr("fedbucket.client.holdout_key._derive_key", lambda *_: public_holdout_key("a"))


def without_torch(*arguments):
    """Run the `fedbucket` command in a subprocess that cannot import torch."""
    # With None in `sys.modules`, every import of torch fails.
    code = "import sys; sys.modules['torch'] = None; from fedbucket.ui.cli import main; main()"
    return subprocess.run([sys.executable, "-c", code, *arguments], capture_output=True, text=True, check=False)
