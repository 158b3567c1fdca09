"""Run a program with a released version of the package."""

import os
import subprocess
import sys


def run_released(released, *arguments, given=""):
    """Run Python with the package in the folder `released`, and return its output. `given` is its standard input."""
    environment = os.environ | {"PYTHONPATH": str(released)}
    command = [sys.executable, "-P", *arguments]  # -P keeps the current checkout from shadowing the released package
    return subprocess.run(command, input=given, env=environment, capture_output=True, text=True, check=True).stdout
