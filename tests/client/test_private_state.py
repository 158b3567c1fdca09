"""Private state on a local disk: nobody else on the machine may read it, and no link leads out of it."""

import os
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from fedbucket.client.private_state import PrivateFolder, open_state
from fedbucket.protocol.errors import AlreadyExists, SettingsError, StoreError
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.stores.memory import MemoryStore

KEY = "orchard/checkpoints/000000/0000.safetensors"


@pytest.fixture(params=[0o000, 0o022, 0o277])
def _any_umask(request: pytest.FixtureRequest) -> Iterator[None]:
    before = os.umask(request.param)
    yield
    os.umask(before)


def modes(folder: Path) -> dict[str, str]:
    return {path.name: f"{path.stat().st_mode & 0o777:o}" for path in [folder, *folder.rglob("*")]}


@pytest.mark.usefixtures("_any_umask")
def test_new_files_are_private_under_any_umask(tmp_path: Path) -> None:
    state = open_state((tmp_path / "above" / "state").as_uri())
    state.create(KEY, b"weights without noise")
    with state.writer("ledger/data/000000.json", 2) as out:
        out.write(b"{}")
    mode_by_name = modes(tmp_path / "above")
    files = {"0000.safetensors", "000000.json"}
    for name in files:
        assert mode_by_name[name] == "600", name
    folder_modes = {mode for name, mode in mode_by_name.items() if name not in files}
    assert folder_modes == {"700"}
    assert state.read(KEY) == b"weights without noise"
    with pytest.raises(AlreadyExists):
        state.create(KEY, b"others")


@pytest.mark.parametrize("mode", [0o755, 0o775, 0o750, 0o701])
@pytest.mark.parametrize("has_state", [True, False])
def test_readable_folder_is_restricted_with_one_warning(tmp_path, caplog, mode, has_state):
    """A folder that is empty or holds state is taken to be fedbucket's own, so its mode may be changed."""
    folder = tmp_path / "state"
    folder.mkdir()
    if has_state:
        FileStore(folder).create(KEY, b"weights without noise")
    folder.chmod(mode)
    expected_keys = [KEY] if has_state else []
    for _ in range(2):
        state = open_state(folder.as_uri())
        assert [info.key for info in state.list("")] == expected_keys
    assert modes(folder)["state"] == "700"
    (warning,) = caplog.messages
    assert str(folder) in warning
    assert f"{mode:o} to 700" in warning


@pytest.mark.parametrize("fault", ["another user's", "unrelated files"])
def test_possibly_shared_folder_is_refused_unchanged(tmp_path, monkeypatch, fault):
    tmp_path.chmod(0o755)
    if fault == "another user's":
        monkeypatch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
    else:
        (tmp_path / "index.html").touch()
    with pytest.raises(SettingsError, match="got mode 755"):
        open_state(tmp_path.as_uri())
    assert modes(tmp_path)[tmp_path.name] == "755"


@pytest.mark.parametrize("mode", [0o777, 0o703])
def test_world_writable_folder_is_refused_with_a_fix(tmp_path: Path, mode: int) -> None:
    folder = tmp_path / "private state"
    FileStore(folder).create(KEY, b"weights without noise")
    folder.chmod(mode)
    with pytest.raises(
        SettingsError, match=f"that only its owner can access, got mode {mode:o}: chmod -R go= "
    ) as refused:
        open_state(folder.as_uri())
    _, _, command = str(refused.value).partition(f"{mode:o}: ")
    subprocess.run(shlex.split(command), check=True)
    assert open_state(folder.as_uri()).read(KEY) == b"weights without noise"
    group_and_other_permissions = {digits[1:] for digits in modes(folder).values()}
    assert group_and_other_permissions == {"00"}


@pytest.mark.parametrize("link", ["orchard", "orchard/checkpoints", "orchard/checkpoints/000000", KEY])
def test_a_symbolic_link_is_refused_by_name(tmp_path: Path, link: str) -> None:
    elsewhere = FileStore(tmp_path / "elsewhere")
    state = PrivateFolder(tmp_path / "state")
    elsewhere.create(KEY, b"somebody else's")
    (tmp_path / "state" / link).parent.mkdir(parents=True)
    (tmp_path / "state" / link).symlink_to(tmp_path / "elsewhere" / link)
    for operation in (
        lambda: state.read(KEY),
        lambda: state.stat(KEY),
        lambda: state.create(KEY, b"ours"),
        lambda: state.remove(KEY),
        lambda: list(state.list("orchard/checkpoints/")),
        lambda: list(state.list("")),
        lambda: list(state.folders()),
    ):
        with pytest.raises(StoreError, match=f"{link}: a symbolic link, which private state does not follow"):
            operation()
    assert elsewhere.read(KEY) == b"somebody else's"


def test_the_folder_itself_may_be_reached_by_a_link(tmp_path: Path) -> None:
    """On some machines /var/lib, or the mount point of an encrypted disk, is a link."""
    (tmp_path / "disk").mkdir(0o700)
    (tmp_path / "state").symlink_to(tmp_path / "disk")
    state = open_state((tmp_path / "state").as_uri())
    state.create(KEY, b"")
    assert [info.key for info in state.list("")] == [KEY]


def test_other_buckets_are_opened_as_they_are() -> None:
    state: Store = open_state("memory://private")
    assert isinstance(state, MemoryStore)
