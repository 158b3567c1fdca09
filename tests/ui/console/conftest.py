import pytest

from tests.support.studies.member_folders import MemberFolders
from tests.support.ui.visitor import ConsoleUser


@pytest.fixture
def folders(tmp_path):
    return MemberFolders(tmp_path)


@pytest.fixture
def alder(folders):
    return ConsoleUser(folders.file("alder"))


@pytest.fixture
def coordinator(folders):
    return ConsoleUser(folders.bucket.url)
