import pytest


@pytest.fixture
def scratch():
    """Turn off the parent folder's fixture, because these tests need an empty `tmp_path`."""
