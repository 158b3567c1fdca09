"""When a large table's blocks are created, reused and deleted, at a member and in a local run.

Blocks are files that cache the parsed rows on disk, so that the table need not fit into memory.
"""

import json
import shutil
from pathlib import Path
from uuid import uuid4

import pytest
from click.testing import CliRunner

from fedbucket.deployment.runtime.client_side import job
from fedbucket.protocol.errors import TaskError
from fedbucket.table_models.sums.table_sums import TableSums
from fedbucket.tables.formats import limits
from fedbucket.tables.rows import parsing
from fedbucket.ui.cli import main
from tests.support.data.blocks import client_with, sum_round, use_tiny_blocks, visits, write_parts
from tests.support.data.tables import NUMERIC, schema, table_settings
from tests.support.studies import deployed_member
from tests.support.studies.deployed_member import has_decided, instance

pytestmark = pytest.mark.lengthy
network = deployed_member.network  # a fixture: the consortium "one", whose member has approved the study "births"


@pytest.fixture
def root(monkeypatch, tmp_path):
    """Make small tables count as large, and return the folder of their blocks."""
    root = use_tiny_blocks(monkeypatch, tmp_path)
    monkeypatch.setattr(limits, "LARGE_VALUES", 80)
    return root


def execute_job():
    """Let the member poll once, as a new execution of its container job."""
    environment = {"FEDBUCKET_CLIENT": Path("client.toml").read_text()}
    fresh_folder = Path.cwd() / uuid4().hex
    client = job(environment, Path.cwd(), fresh_folder, is_shutting_down=lambda: False)
    client.sweep("timer")


def list_blocks(root, study):
    """Return a study's block files. They lie below a folder named OWNER+STUDY+VERSION."""
    return set(root.glob(f"*+{study}+*/*/*.block"))


def test_jobs_reuse_blocks_until_end_or_withdrawal(network, root):
    network.start("model", options="--set rounds=4")
    execute_job()
    network.approve("model")
    execute_job()
    network.sweep_parent()
    execute_job()
    blocks = list_blocks(root, "one.model")
    assert blocks
    assert list_blocks(root, "one.births")
    network.sweep_parent()
    execute_job()
    assert len(network.uploads("model")) == 2
    assert list_blocks(root, "one.model") == blocks
    assert not list_blocks(root, "one.births")  # that study has ended by now
    network.run("withdraw client.toml model --yes")
    assert not list(root.rglob("*.block"))


def test_large_table_needs_a_job_instead_of_a_function(network, root, monkeypatch):
    monkeypatch.setattr(parsing, "MAX_VALUES", 100)
    with pytest.raises(ExceptionGroup) as refused:
        instance().sweep("timer")  # an instance of the member's cloud function
    assert refused.group_contains(Exception, match="not ready.*as a job")
    assert not has_decided(network)
    execute_job()
    assert has_decided(network)


@pytest.mark.parametrize("remaining", [900, 6], ids=["still large", "now small"])
def test_erased_rows_leave_the_sums_and_the_disk(root, tmp_path, remaining):
    settings = table_settings(table=schema({"age": NUMERIC}))
    client = client_with(write_parts(tmp_path / "a", visits()))
    learn = TableSums(client, tmp_path, None, is_deployed=True)
    sum_round(learn, settings)
    blocks = list_blocks(root, "study")
    assert blocks
    write_parts(tmp_path / "a", visits()[:remaining])
    # A cloud function keeps no blocks, so it gives an independent sum.
    expected = sum_round(TableSums(client, tmp_path, None, is_function=True), settings)
    assert sum_round(learn, settings) == pytest.approx(expected)
    assert not blocks & list_blocks(root, "study")


def test_blocks_do_not_outlive_a_removed_table(root, tmp_path):
    settings = table_settings(table=schema({"age": NUMERIC}))
    client = client_with(write_parts(tmp_path / "a", visits()))
    learn = TableSums(client, tmp_path, None, is_deployed=True)
    sum_round(learn, settings)
    shutil.rmtree(tmp_path / "a")
    with pytest.raises(TaskError):
        sum_round(learn, settings)
    assert not list_blocks(root, "study")


def test_shared_process_uses_blocks_for_smaller_tables(root, tmp_path, monkeypatch):
    """A table in blocks keeps only a sample in memory, so a `sampled_share` below 1 shows that blocks are used."""
    settings = table_settings(table=schema({"age": NUMERIC}))
    client = client_with(write_parts(tmp_path / "a", visits()))
    monkeypatch.setattr(limits, "LARGE_VALUES", 10**6)
    monkeypatch.setattr(limits, "CROWDED_VALUES", 4000)  # the limit for a process that simulates several sites
    assert TableSums(client, tmp_path, None).read(settings).rows.sampled_share == 1
    assert TableSums(client, tmp_path, None, shares_memory=True).read(settings).rows.sampled_share < 1


def test_run_reports_sampling_and_deletes_its_blocks(root, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    frames = {name: visits(seed)[["age", "ward", "y"]] for seed, name in enumerate("ab")}
    for name, frame in frames.items():
        write_parts(Path(name), frame)
    for command in ("new study --from a b --target y --no-privacy", "run study/federation.toml --simulate --out run"):
        result = CliRunner().invoke(main, command.split())
        assert result.exit_code == 0, result.output
    assert "fitted on a sample" in " ".join(result.output.split())
    summary = json.loads(Path("run/summary.json").read_text())
    labelled_counts = [(frame["y"] != "").sum() for frame in frames.values()]
    assert summary["exact_rows"] == sum(labelled_counts)
    assert not list(root.rglob("*.block"))
