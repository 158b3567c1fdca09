"""`python until_end_of_input.py PROGRAM ARGUMENT…`: run a module or a file until standard input ends.

The program and its children, such as gunicorn's workers, are then killed. Standard input is a pipe from the process
that started the program, so the program never outlives that process.
This file imports nothing of fedbucket, because it also runs in environments where fedbucket is not installed.
"""

import os
import runpy
import signal
import sys
from threading import Thread

assert sys.platform != "win32", "Windows has no process groups"


def _kill_group_at_end_of_input() -> None:
    # Read file descriptor 0 directly. Reading sys.stdin holds a lock, which would stay locked in a forked child.
    while os.read(0, 1024):
        pass
    os.killpg(os.getpid(), signal.SIGKILL)  # this process leads its group, so its id is also the group's id


def main() -> None:
    Thread(target=_kill_group_at_end_of_input, daemon=True).start()
    del sys.argv[0]  # the program sees its own name first, as if it had been started directly
    program = sys.argv[0]
    if program.endswith(".py"):
        runpy.run_path(program, run_name="__main__")
    else:
        runpy.run_module(program, run_name="__main__")


if __name__ == "__main__":
    main()
