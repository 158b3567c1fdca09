"""Function hosts: processes on this machine that serve a function folder, as the clouds do.

    with gcp_function(Path("gcp_function/client"), "on_object", {"CLIENT_ID": "hospital-a"}, Path("a.log")) as host: ...

Google's host is functions-framework on gunicorn, as in Cloud Run. Azure's host is `azure_host.py` around Microsoft's
runtime. A host's output is appended to a log file. A host ends with the process that started it, even if that process
is killed.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from fedbucket.local.emulators.hosts.ports import free_port
from fedbucket.local.emulators.hosts.process import Process

_HERE = Path(__file__).parent


class Host(Process):
    """One function host on one port, that may be killed and started again.

    Args:
        program: the module or file and its arguments, with {port} for the port.
        folder: the function folder, also the process's working directory.
        environment: additional environment variables.
        log: the file to which the output is appended.
        instances: how many requests are handled at the same time.
        python: the Python executable; by default, the current interpreter.

    Attributes:
        name: the name of its log, without the suffix.
    """

    def __init__(
        self,
        program: Sequence[str],
        folder: Path,
        environment: Mapping[str, str],
        log: Path,
        instances: int = 1,
        python: Path | None = None,
    ) -> None:
        self.folder = folder.resolve()
        self.log = log.resolve()
        self.port = free_port()
        self.instances = instances
        arguments = [argument.format(port=self.port) for argument in program]
        command = until_end_of_input(*arguments, python=python)
        environment = {"PYTHONUNBUFFERED": "1", **environment}  # so that a killed process loses no output
        super().__init__(log.stem, command, environment, self.port, self.folder, self.log)


def until_end_of_input(*program: str, python: Path | None = None) -> Sequence[str]:
    """Return the command that runs a Python program until its standard input closes.

    A pipe closes when the process that writes to it ends, so the program stops with the process that started it.
    """
    # -P keeps the script's folder out of sys.path.
    return (str(python or sys.executable), "-P", str(_HERE / "until_end_of_input.py"), *program)


@contextmanager
def gcp_function(
    folder: Path,
    target: str,
    environment: Mapping[str, str],
    log: Path,
    instances: int = 1,
    python: Path | None = None,
) -> Iterator[Host]:
    """Run one function of `folder`/main.py as Cloud Run does: any request to its port calls it.

    Args:
        target: the function's name. Its decorator (`cloud_event` or `http`) determines its argument.
        instances: the number of processes. Each handles one request at a time, which is Cloud Run functions' default.

    Raises:
        RuntimeError: the host did not start.
    """
    cloud_run = {
        "FUNCTION_TARGET": target,
        "K_SERVICE": target,
        "LOG_EXECUTION_ID": "true",  # each printed line becomes JSON, as on Cloud Run
        "WORKERS": str(instances),
        "THREADS": "1",
    }
    program = ("functions_framework", "--host", "127.0.0.1", "--port", "{port}", "--source", "main.py")
    with Host(program, folder, {**cloud_run, **environment}, log, instances, python) as host:
        yield host


@contextmanager
def azure_function(
    folder: Path, environment: Mapping[str, str], log: Path, python: Path | None = None
) -> Iterator[Host]:
    """Serve the queue and timer functions of `folder`/function_app.py, with `azure_host.py` as the host.

    Raises:
        RuntimeError: the host did not start, for example because it could not load the functions.
    """
    program = (str(_HERE / "azure_host.py"), "{port}")
    azure = {"FUNCTIONS_WORKER_RUNTIME": "python", "AzureWebJobsScriptRoot": str(folder.resolve())}
    with Host(program, folder, {**azure, **environment}, log, python=python) as host:
        yield host
