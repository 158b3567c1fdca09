"""Stand in for the cloud in a trial on local folders: `play.py WORK/client.toml` fires both timers for all rounds."""

import os
import subprocess
import sys
from pathlib import Path

from fedbucket.aggregator.rounds import sweep
from fedbucket.deployment.runtime.parent_side import deployed
from fedbucket.protocol.settings import ParentSettings

ROUNDS = 3


def main(settings: Path) -> None:
    function = settings.parent / "made-up" / "client.toml"  # beside the task, as in the package
    state = (settings.parent / "state").as_uri()
    function.write_text(f'state = "{state}"\n{settings.read_text()}')
    parent = deployed(ParentSettings(bucket=os.environ["PARENT"]))
    for _ in range(ROUNDS):
        sweep(parent, "a timer")
        subprocess.run([os.environ["FEDBUCKET"], "client", "run", "--once", function], check=True)
    sweep(parent, "a timer")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
