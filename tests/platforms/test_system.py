"""Files, locks and output on this system, and the decisions for other systems that any system can test."""

import errno
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from fedbucket.client.private_state import PrivateFolder, open_state
from fedbucket.deployment.runtime.torchrun import find_launch
from fedbucket.files import replacing, write_secret
from fedbucket.protocol import shell, system
from fedbucket.protocol.errors import AlreadyExists, FedbucketError, NotFound, StoreError
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lock import is_interrupted, lock_run
from fedbucket.scratch import Lease, scratch_root
from fedbucket.ui.cli import main
from tests.platforms.commands import run, write_table

posix_only = pytest.mark.skipif(system.WINDOWS, reason="Windows keeps no ledger in a folder")


@pytest.fixture
def windows(monkeypatch):
    monkeypatch.setattr(system, "WINDOWS", True)


def test_store_lists_and_keeps_an_object_with_a_long_key(folder):
    store = PrivateFolder(folder / "state")
    key = "/".join(["a" * 100] * 5)
    version = store.create(key, b"1")
    with pytest.raises(AlreadyExists), store.writer(key, 1) as out:
        out.write(b"2")
    with pytest.raises(NotFound):
        store.read("a" * 100)
    store.remove("a" * 100)  # a folder is no object
    assert [(info.key, info.version) for info in store.list("a")] == [(key, version)]
    assert list(store.folders()) == ["a" * 100]
    assert store.read(key, version) == b"1"


def test_scratch_folder_lasts_until_its_last_user_leaves():
    first = Lease(scratch_root(), "rows")
    second = Lease(scratch_root(), "rows")
    (first.path / "block").touch()
    first.release()
    assert (second.path / "block").exists()
    second.release()
    assert not second.path.exists()


def test_run_counts_as_interrupted_once_its_lock_is_free(folder):
    with lock_run(RunFolder(folder)):
        assert not is_interrupted(RunFolder(folder))
    assert is_interrupted(RunFolder(folder))


def test_secret_is_private_and_never_replaced():
    write_secret(Path("a.key"), "first\n")
    with pytest.raises(FileExistsError):
        write_secret(Path("a.key"), "second\n")
    assert Path("a.key").read_bytes() == b"first\n"
    assert system.is_private(Path("a.key"))


def test_output_in_a_code_page_becomes_utf_8():
    assert "ε" in run("--help", env=os.environ | {"PYTHONIOENCODING": "cp1252"})


@pytest.mark.lengthy
def test_a_script_prints_a_study_in_a_code_page():
    write_table("all.csv")
    script = "import fedbucket; print(fedbucket.new('all.csv', sites=3, target='died'))"
    output = subprocess.check_output([sys.executable, "-c", script], env=os.environ | {"PYTHONIOENCODING": "cp1252"})
    assert rb"\u03b5 = 4" in output


@posix_only
def test_missing_hard_links_are_named(folder, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    with pytest.raises(StoreError, match="hard link"):
        PrivateFolder(folder).create("a", b"1")


def imitate_macos(monkeypatch, fcntl):
    monkeypatch.setattr(system, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(system, "fcntl", SimpleNamespace(F_FULLFSYNC=51, fcntl=fcntl))


@posix_only
def test_macos_fully_flushes_an_entry_and_then_its_name(folder, monkeypatch):
    flushed = []
    imitate_macos(monkeypatch, lambda descriptor, _: flushed.append(os.fstat(descriptor).st_ino))
    PrivateFolder(folder).create("entry", b"1")
    assert flushed[-2:] == [Path("entry").stat().st_ino, folder.stat().st_ino]


@posix_only
def test_macos_falls_back_only_if_a_full_flush_is_unsupported(monkeypatch):
    def fail(descriptor, _):
        raise OSError(errno.ENOTSUP if descriptor == 1 else errno.EIO, "failed")

    synced = []
    imitate_macos(monkeypatch, fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    system.flush(1)
    with pytest.raises(OSError, match="failed"):
        system.flush(2)
    assert synced == [1]


@pytest.mark.parametrize(
    ("sddl", "expected"),
    [
        ("O:S-1-5-9D:P(A;OICI;FA;;;SY)(A;OICI;FA;;;BA)(A;OICI;FA;;;OW)", True),  # from `mkdir(0o700)`
        ("O:BAD:PAI(D;;FA;;;BG)(A;ID;FA;;;S-1-5-9)", True),
        ("O:S-1-5-99D:P(A;OICI;FA;;;OW)", False),
        ("O:S-1-5-9D:(A;;FA;;;OW)(A;OICIIO;FR;;;BU)", False),
        ("O:S-1-5-9D:(XA;;FR;;;WD;(Member_of {SID(BU)}))", False),
        ("O:S-1-5-9D:NO_ACCESS_CONTROL", False),
        ("O:S-1-5-9", False),
    ],
)
def test_access_lists(sddl, expected):
    assert system.admits_only(sddl, "S-1-5-9") == expected


@pytest.mark.parametrize("url", ["file:///C:/state", "file://server/share"])
def test_windows_refuses_state_in_a_folder(windows, url):
    with pytest.raises(FedbucketError, match="WSL"):
        open_state(url)


def test_windows_refuses_torchrun(windows):
    with pytest.raises(FedbucketError, match="WSL"):
        find_launch({"RANK": "0", "WORLD_SIZE": "2"})


@pytest.mark.parametrize("line", ["emulate file", "run file --emulators", "join file --cloud gcp --apply"])
def test_windows_refuses_a_command_before_it_writes(windows, line):
    Path("file").touch()
    result = CliRunner().invoke(main, line)
    assert result.exit_code == 1
    assert "WSL" in result.output
    assert list(Path().iterdir()) == [Path("file")]


@pytest.mark.parametrize("name", ["nul.card.json", "AUX", "rows:1.csv", "rows."])
def test_windows_refuses_a_reserved_name(windows, name):
    with pytest.raises(ValueError, match="file name"), replacing(Path(name)):
        pass


def test_text_stays_text_in_powershell(windows):
    assert shell.join([r"runs\a", '$(x) "y”']) == r'runs\a "`$(x) ""y`”"'
    assert shell.set_variable("REGION", "eu") == '$env:REGION = "eu"'
