"""Errors keep their type, message and attributes when they leave a user's worker process."""

import copy

import pytest

from fedbucket.protocol.errors import RequestError, SettingsError, UnusableInput, UpdateRejected, UpgradeNeeded


@pytest.mark.parametrize(
    "error",
    [
        SettingsError("federation.toml", ["rounds: is missing"]),
        RequestError("target", "is no column", ["inputs"]),
        UpdateRejected("non-finite", "has NaN"),
        UpgradeNeeded("needs 9.0", "abc", ["north"]),
        UnusableInput("has no rows"),
    ],
)
def test_an_error_can_be_copied(error):
    restored = copy.deepcopy(error)  # rebuilds the error as pickling between processes does
    assert type(restored) is type(error)
    assert str(restored) == str(error)
    assert vars(restored) == vars(error)
