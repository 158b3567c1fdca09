"""A trial by `deploy/try-it.sh` or `deploy/try-it-azure.sh`, with stand-ins for all that it calls."""

import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.support.patience import PATIENCE

ROOT = Path(__file__).parents[3]
_PLAYED = ("gcloud", "az", "terraform", "python3", "python", "pip", "fedbucket", "sleep")


@dataclass(frozen=True)
class Trial:
    """A copy of `deploy/` in a folder of its own, whose scripts find stand-ins first."""

    folder: Path
    script: str = "try-it.sh"
    account: str = "my-project"

    def run(self, *arguments: str, **settings: str) -> subprocess.CompletedProcess[str]:
        """Run the script for the account; `settings` are those of `stand-in.sh`."""
        tools = self.folder / "tools"
        if not tools.exists():
            shutil.copytree(ROOT / "deploy", self.folder / "deploy")
            shutil.copytree(ROOT / "azure_function", self.folder / "azure_function")  # the client's requirements
            shutil.copy(ROOT / "pyproject.toml", self.folder)
            tools.mkdir()
            for name in _PLAYED:
                (tools / name).symlink_to(Path(__file__).with_name("stand-in.sh"))
        (tools / "calls").write_text("")
        answers = {"PARENT": "gs://parent", "DATA": "gs://data/a.csv", "BILLING": "True", "FAILS": "", "PLAY": ""}
        environment = os.environ | answers | {"FEDBUCKET": str(tools / "fedbucket"), "STAND_INS": str(tools)} | settings
        environment["PATH"] = f"{tools}:{os.environ['PATH']}"
        command = [str(self.folder / "deploy" / self.script), self.account, *arguments]
        return subprocess.run(
            command,
            env=environment,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
            start_new_session=True,
        )

    @property
    def calls(self) -> list[str]:
        """What the last run called, in order, with `WORK` for the trial's folder."""
        return (self.folder / "tools" / "calls").read_text().replace(str(self.work), "WORK").splitlines()

    @property
    def report(self) -> str:
        """The newest file for a bug report."""
        return max(self.folder.glob("runs/trial-*.md")).read_text()

    @property
    def work(self) -> Path:
        """Where the trial keeps all that is on this machine."""
        return self.folder / "runs" / f"try-it-{self.account}"
