"""Run a program with a released version of the package."""

import os
import subprocess
import sys


def run_released(released, *arguments, given=""):
    environment = os.environ | {"PYTHONPATH": str(released)}
    command = [sys.executable, "-P", *arguments]
    return subprocess.run(command, input=given, env=environment, capture_output=True, text=True, check=True).stdout
