"""The download benchmark runs and reports every store and SDK."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.lengthy
def test_every_store_and_sdk_is_measured(tmp_path: Path) -> None:
    out = tmp_path / "figures.json"
    options = ("--megabytes", "1", "--members", "2", "--repeats", "1", "--json", str(out))
    subprocess.run([sys.executable, "-m", "benchmarks.clouds.download", *options], cwd=ROOT, check=True)
    figures = json.loads(out.read_text())
    assert figures["conditions"]["bytes"] == 1_000_000
    stores = ["gs://", "az://", "s3://"]
    sdks = ["google-cloud-storage", "azure-storage-blob", "boto3", "http.client"]
    assert [row["name"] for row in figures["downloads"]] == stores + sdks
    assert [(row["name"], row["workers"]) for row in figures["mean"]] == [
        (name, workers) for workers in (1, 2) for name in ("fetch", "fetch and fold")
    ]
