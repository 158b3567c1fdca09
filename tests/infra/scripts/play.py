"""Replace the cloud functions when test_try_it.py runs `deploy/try-it.sh` on local folders.

`play.py WORK/client.toml` runs the parent's and the client's timer sweeps in turn, until all rounds are done.
"""

import os
import subprocess
import sys
from pathlib import Path

from fedbucket.aggregator.rounds import sweep
from fedbucket.deployment.runtime.parent_side import deployed
from fedbucket.protocol.settings import ParentSettings

ROUNDS = 3


def main(settings_file: Path) -> None:
    task_folder = settings_file.parent / "made-up"
    client_file = task_folder / "client.toml"  # beside the task, as in a function's deployment package
    state = (settings_file.parent / "state").as_uri()
    client_file.write_text(f'state = "{state}"\n{settings_file.read_text()}')
    parent = deployed(ParentSettings(bucket=os.environ["PARENT"]))
    for _ in range(ROUNDS):
        sweep(parent, "a timer")
        subprocess.run([os.environ["FEDBUCKET"], "client", "run", "--once", client_file], check=True)
    sweep(parent, "a timer")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
