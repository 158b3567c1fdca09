"""Temporary copies of rows are private. They are deleted on a signal or, after a kill, by the next command."""

import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from fedbucket import scratch
from fedbucket.client import data
from fedbucket.files import replacing
from fedbucket.protocol import system
from fedbucket.protocol.stores import open_store
from tests.support.patience import WAIT_TIMEOUT
from tests.support.studies.member_folders import run

# A command that copies a row into three folders (default scratch, a chosen scratch folder, and an output's staging
# folder), and waits for a line of input. Its argument, SIG_DFL or SIG_IGN, says how signals are handled at the start.
HOLDING = """
import select, signal, sys
from pathlib import Path
from fedbucket.ui.cli import load_command, main
from fedbucket.files import private_scratch, replacing

def hold(**options):
    with private_scratch() as default, private_scratch("protected") as own, replacing(Path("out.csv")) as draft:
        for path in (default / "copy", own / "copy", draft):
            path.write_text("a row")
        try:
            print("ready", flush=True)
            # Python handles a signal that arrives just before a blocking call only after that call.
            while not select.select([sys.stdin], [], [], 0.05)[0]:
                pass
        finally:
            signal.raise_signal(signal.SIGHUP)  # a closing terminal sends a further signal during the cleanup
            print("unwound")

for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
    signal.signal(number, getattr(signal, sys.argv[1]))
if sys.argv[1] == "SIG_DFL":
    signal.signal(signal.SIGINT, signal.default_int_handler)
load_command("settings").callback = hold
main(["settings", sys.executable])  # the argument only has to be an existing file
"""


@pytest.fixture(autouse=True)
def _folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(scratch.VARIABLE, str(tmp_path / "default"))


@contextmanager
def holding(disposition="SIG_DFL"):
    command = [sys.executable, "-c", HOLDING, disposition]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "ready\n"
        yield process


def list_files():
    return [path for path in Path().rglob("*") if path.is_file()]


def list_copies():
    return [path for path in list_files() if path.read_text() == "a row"]


@pytest.mark.lengthy
@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 1), (signal.SIGTERM, 143), (signal.SIGHUP, 129)])
def test_a_signal_deletes_every_copy(number, status):
    """Ctrl-C exits with status 1, and the other signals with 128 plus their number."""
    with holding() as process:
        folder_permissions = [path.parent.stat().st_mode & 0o777 for path in list_copies()]
        assert folder_permissions == [0o700] * 3  # only the owner has access
        process.send_signal(number)
        assert process.wait(WAIT_TIMEOUT) == status
        assert "unwound" in process.stdout.read()
    assert list_files() == []


@pytest.mark.lengthy
def test_next_command_deletes_only_abandoned_copies():
    with holding() as process:
        run("keygen", "--help")  # any command cleans up, but these copies are still in use
        assert len(list_copies()) == 3
        process.kill()
    assert len(list_copies()) == 3
    run("keygen", "--help")
    assert list_files() == []


@pytest.mark.lengthy
def test_ignored_signals_stay_ignored():
    with holding("SIG_IGN") as process:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            process.send_signal(number)
        process.communicate("\n", WAIT_TIMEOUT)
    assert process.returncode == 0
    assert list_files() == [Path("out.csv")]


def test_a_link_beside_an_output_is_not_followed():
    """The link is named like an abandoned staging folder, which the cleanup would delete."""
    Path("kept").mkdir(0o700)
    Path("kept/table").write_text("a row")
    Path(".fedbucket-staging-link").symlink_to("kept")
    with replacing(Path("out.csv")) as draft:
        draft.touch()
    assert Path("kept/table").exists()


def test_an_output_is_written_where_nothing_can_be_locked(monkeypatch):
    def refuse(file, **_):
        file.close()
        raise OSError("no locks available")

    monkeypatch.setattr(system, "lock", refuse)
    with replacing(Path("out.csv")) as draft:
        draft.touch()
    assert list_files() == [Path("out.csv")]


@pytest.mark.lengthy
@pytest.mark.parametrize("command", ["check study/clients/a.toml", "run study/federation.toml --simulate"])
def test_table_is_downloaded_only_into_client_scratch(tmp_path, monkeypatch, command):
    rows = "age,ill\n"
    for number in range(200):
        age = 20 + number % 61
        ill = number % 2
        rows += f"{age},{ill}\n"
    Path("a.csv").write_text(rows)
    Path("b.csv").write_text(f"{rows}50,0\n")
    run("new", "study", "--from", "a.csv", "b.csv", "--target", "ill", "--model", "glm", "--no-privacy")
    client = Path("study/clients/a.toml")
    client.write_text(f'scratch = "{tmp_path}/own"\n' + client.read_text().replace("../../a.csv", "s3://tables/a.csv"))
    bucket = open_store((tmp_path / "bucket").as_uri())
    bucket.create("a.csv", rows.encode())
    copies = []
    real_fetch = data.fetch

    def fetch_from_folder(_, name, cache):
        copies.append(real_fetch(bucket, name, cache))
        return copies[-1]

    monkeypatch.setattr(data, "open_store", lambda *_: bucket)
    monkeypatch.setattr(data, "fetch", fetch_from_folder)
    result = run(*command.split())
    assert result.exit_code == 0, result.output
    assert {copy.relative_to(tmp_path).parts[0] for copy in copies} == {"own"}
    assert list(Path("own").glob("*/*")) == []
