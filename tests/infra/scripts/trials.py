"""Run `deploy/try-it.sh` or `deploy/try-it-azure.sh` with a stand-in for each program that it calls."""

import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.support.patience import WAIT_TIMEOUT

ROOT = Path(__file__).parents[3]
_REPLACED_PROGRAMS = ("gcloud", "az", "terraform", "python3", "python3.14", "python", "pip", "fedbucket", "sleep")


@dataclass(frozen=True)
class Trial:
    """A temporary copy of `deploy/`, with the stand-ins first on its scripts' PATH."""

    folder: Path
    script: str = "try-it.sh"
    account: str = "my-project"

    def run(self, *arguments: str, **settings: str) -> subprocess.CompletedProcess[str]:
        """Run the script for the account. `settings` are environment variables that control `stand-in.sh`."""
        tools = self.folder / "tools"
        if not tools.exists():
            shutil.copytree(ROOT / "deploy", self.folder / "deploy")
            shutil.copy(ROOT / "pyproject.toml", self.folder)
            tools.mkdir()
            for name in _REPLACED_PROGRAMS:
                (tools / name).symlink_to(Path(__file__).with_name("stand-in.sh"))
        (tools / "calls").write_text("")
        defaults = {"BILLING": "True", "FAILS": "", "PLAY": ""}
        paths = {"FEDBUCKET": str(tools / "fedbucket"), "STAND_INS": str(tools)}
        environment = os.environ | defaults | paths | settings
        environment["PATH"] = f"{tools}:{os.environ['PATH']}"
        command = [str(self.folder / "deploy" / self.script), self.account, *arguments]
        return subprocess.run(
            command,
            env=environment,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
            start_new_session=True,
        )

    @property
    def calls(self) -> list[str]:
        """The last run's calls, in order, with the path `self.work` replaced by "WORK"."""
        log = (self.folder / "tools" / "calls").read_text()
        return log.replace(str(self.work), "WORK").splitlines()

    @property
    def report(self) -> str:
        """The text of the newest trial report."""
        return max(self.folder.glob("runs/trial-*.md")).read_text()

    @property
    def work(self) -> Path:
        """The folder of the trial's local files."""
        return self.folder / "runs" / f"try-it-{self.account}"
