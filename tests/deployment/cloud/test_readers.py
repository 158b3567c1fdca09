"""A member's package gets the readers that its tables need, and no others."""

from pathlib import Path
from zipfile import ZipFile

import pytest

from fedbucket.deployment.cloud.member_package import READER_REQUIREMENTS, add_reader_requirements, build_package
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.stores import gcs, open_store


def test_the_readers_have_the_tested_versions():
    constraints = (Path(__file__).parents[3] / "constraints.txt").read_text().splitlines()
    assert set(READER_REQUIREMENTS.splitlines()) <= set(constraints)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("data", "needs_reader"),
    [("rows.csv", False), ("gs://data/ROWS.SAV", True), ("../exports", True), ("gs://data/exports/", True)],
)
def test_a_package_requires_pyreadstat_only_for_its_files(tmp_path, monkeypatch, data, needs_reader):
    monkeypatch.setattr(gcs, "open_url", lambda *_: open_store(tmp_path.as_uri()))
    (tmp_path / "exports").mkdir()
    (tmp_path / "exports/2024.dta").write_bytes(b"rows")
    root = tmp_path / "cloud"
    root.mkdir()
    for _ in range(2):
        add_reader_requirements(root, ClientSettings(id="alder", data=data))
    build_package(root, "gcp", libraries=None, announce=print)
    with ZipFile(root / "dist/gcp-client.zip") as package:
        assert package.read("requirements.txt").count(b"pyreadstat") == needs_reader
