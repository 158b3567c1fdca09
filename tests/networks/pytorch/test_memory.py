"""A container's memory limit overrides the machine's memory."""

from pathlib import Path

import pytest

from fedbucket.client.memory import memory_bytes


@pytest.mark.parametrize(("name", "unlimited"), [("memory.max", "max"), ("memory/memory.limit_in_bytes", 2**63 - 4096)])
def test_container_memory_limit_is_respected(tmp_path: Path, name: str, unlimited: object) -> None:
    """`name` is the limit's file in cgroup v2 or v1, and `unlimited` is that file's value when there is no limit."""
    machine = memory_bytes(tmp_path)
    (tmp_path / "memory").mkdir()
    for limit, expected in ((unlimited, machine), (2**20, 2**20)):
        (tmp_path / name).write_text(f"{limit}\n")
        assert memory_bytes(tmp_path) == expected
