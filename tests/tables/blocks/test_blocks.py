"""A large table is kept on disk in *blocks*, which are files with a bounded number of rows.

The blocks must hold the same rows that `read_split` reads into memory, and must be deleted once nobody uses them.
"""

import errno
import gzip
import shutil
import signal
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

from fedbucket.protocol.errors import BlockLost, LimitExceeded, ScratchError, TaskError
from fedbucket.protocol.settings import FileFormat
from fedbucket.scratch import Lease, delete_abandoned
from fedbucket.tables.blocks import partitions
from fedbucket.tables.blocks.table import BlockRows, MemoryRows, open_rows
from fedbucket.tables.formats import limits
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.columns import read_split
from tests.support.data.blocks import BLOCK_ROWS, use_tiny_blocks, visits, write_parts
from tests.support.data.tables import NUMERIC, table_of

KEY = b"k" * 32
INPUTS = {"age": NUMERIC, "ward": {"kind": "category", "levels": ["a", "b"]}}
TABLE = table_of(INPUTS, holdout="secret")
AGED_55_OR_MORE = {"include": {"age": {"at_least": 55}}}


@pytest.fixture(autouse=True)
def root(monkeypatch, tmp_path):
    """The scratch folder for blocks, with limits so low that a table of more than 500 rows counts as large."""
    return use_tiny_blocks(monkeypatch, tmp_path)


@pytest.fixture
def source(tmp_path):
    return write_parts(tmp_path / "site", visits())


def sort_rows(parts):
    """Return the rows of several splits as one sorted frame. "set" is 0 for training rows and 1 for held-out rows."""
    frames = [
        pd.DataFrame({**rows.values, "weight": rows.weights, "set": index, "own_person": rows.own_persons})
        for part in parts
        for index, rows in enumerate(part)
    ]
    return pd.concat(frames).sort_values(list(frames[0]), ignore_index=True)


def assert_same_rows(source, table, **options):
    """Assert that a table has the same rows in blocks as in memory, and return each block's split."""
    expected = read_split(source, table, holdout_key=KEY, **options)
    with open_rows(source, table, holdout_key=KEY, **options) as rows:
        assert isinstance(rows, BlockRows)
        assert rows.counts == MemoryRows(expected).counts
        parts = list(rows.parts())
    pd.testing.assert_frame_equal(sort_rows(parts), sort_rows([expected]))
    total_left_out = np.sum([part.left_out for part in parts], axis=0)
    assert total_left_out.tolist() == list(expected.left_out)
    return parts


@pytest.mark.lengthy
@pytest.mark.parametrize("holdout", ["secret", "divided"])
@pytest.mark.parametrize(
    ("person", "options"), [(None, {}), (None, {"own_person": "id"}), ("id", {}), ("id", {"per_person": True})]
)
def test_blocks_have_the_rows_sets_weights_and_counts_of_the_table(source, holdout, person, options):
    """`person` is the study's person column, and `own_person` is a person column that the site names itself.

    With `per_person`, each of a person's k rows has the weight 1/k.
    """
    table = table_of(INPUTS, holdout=holdout, person=person, **AGED_55_OR_MORE)
    parts = assert_same_rows(source, table, **options)
    assert len(parts) > 3


def test_compressed_file_follows_its_declaration(tmp_path):
    frame = visits()
    frame["age"] += 0.5  # so that the ages are written with a decimal comma
    text = frame.rename(columns={"age": "Alter"}).to_csv(sep=";", decimal=",", index=False)
    # The appended row "1;2" has too few cells.
    (tmp_path / "site.csv.gz").write_bytes(gzip.compress(f"{text}1;2\n".encode()))
    declared = FileFormat.model_validate(
        {"decimal": ",", "skip_malformed": True, "columns": {"age": {"name": "Alter"}}}
    )
    parts = assert_same_rows(Source.of(tmp_path / "site.csv.gz", declared), TABLE)
    assert parts[0].left_out.malformed == 1


@pytest.mark.parametrize("options", [{}, {"own_person": "id"}])
def test_identical_rows_give_blocks_of_the_usual_size(tmp_path, options):
    (tmp_path / "same.csv").write_text("age,ward,y,id\n" + "50,a,1,\n" * 3000)
    parts = assert_same_rows(tmp_path / "same.csv", TABLE, **options)
    block_sizes = [len(part.training) + len(part.held_out) for part in parts]
    assert max(block_sizes) <= BLOCK_ROWS


def test_a_table_without_a_used_row_has_one_empty_block(source):
    assert len(assert_same_rows(source, table_of(INPUTS, include={"age": {"at_least": 500}}))) == 1


def test_a_sample_has_whole_persons(source):
    with open_rows(source, table_of(INPUTS, person="id"), per_person=True) as rows:
        sample = rows.sample().training
    assert len(sample) / rows.counts.training == pytest.approx(rows.sampled_share, abs=0.08)
    assert rows.sampled_share < 0.6
    # A person's weights add up to 1 only if the sample has all of that person's rows.
    weight_by_person = np.bincount(sample.persons, weights=sample.weights)
    np.testing.assert_allclose(weight_by_person[sample.persons], 1)


def test_blocks_are_private_shared_and_deleted_by_their_last_user(source, root):
    with open_rows(source, TABLE) as first:
        files = set(root.rglob("*"))
        with open_rows(source, TABLE):
            assert set(root.rglob("*")) == files
        assert first.is_intact()
        assert {path.stat().st_mode & 0o077 for path in (root, *files)} == {0}  # no access for group or others
    assert list(root.iterdir()) == []


def test_a_folder_that_others_can_read_is_refused(source, root):
    root.mkdir(parents=True)
    root.chmod(0o755)
    with pytest.raises(ScratchError, match="mode 700"):
        open_rows(source, TABLE)


@pytest.mark.lengthy
def test_only_abandoned_folders_are_deleted(root):
    """`Lease.keep` preserves a folder only if the lease is then released, which a killed process never does."""
    kept = Lease(root, "kept")
    kept.keep()
    (kept.path / "rows").touch()
    kept.release()
    script = (
        "import os, pathlib, signal, sys\n"
        "from fedbucket.scratch import Lease\n"
        "lease = Lease(pathlib.Path(sys.argv[1]), 'killed')\n"
        "lease.keep()\n"
        "(lease.path / 'rows').touch()\n"
        "os.kill(os.getpid(), signal.SIGKILL)"
    )
    assert subprocess.run([sys.executable, "-c", script, root], check=False).returncode == -signal.SIGKILL
    assert (root / "killed" / "rows").exists()
    delete_abandoned(root)
    assert list(root.iterdir()) == [kept.path]


def delete_file(path):
    path.unlink()


def reverse_bytes(path):
    intact = path.read_bytes()
    path.write_bytes(intact[::-1])


@pytest.mark.parametrize("damage", [delete_file, reverse_bytes])
def test_a_lost_or_damaged_block_is_an_error_and_is_rebuilt(source, root, damage):
    with open_rows(source, TABLE, holdout_key=KEY) as rows:
        last_block = max(root.rglob("*.block"))
        damage(last_block)
        with pytest.raises(BlockLost):
            list(rows.parts())
        assert_same_rows(source, TABLE)


def test_full_disk_is_reported_and_cleaned_up(source, root, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(partitions, "write_block", fail)
    with pytest.raises(ScratchError, match="the disk is full"):
        open_rows(source, TABLE)
    assert list(root.iterdir()) == []


@pytest.mark.parametrize("youngest", [0, 500])  # no row has an age of 500
def test_row_and_space_limits_ignore_the_inclusion_criteria(source, monkeypatch, youngest):
    table = table_of(INPUTS, include={"age": {"at_least": youngest}})
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100_000))
    with pytest.raises(ScratchError, match="disk space"):
        open_rows(source, table)
    monkeypatch.setattr(limits, "MAX_ROWS", 1199)  # the table has 1,200 rows
    with pytest.raises(LimitExceeded, match="at most 1,199 rows"):
        open_rows(source, table)


def test_a_table_that_changes_while_it_is_read_gives_no_blocks(source, monkeypatch):
    def write_late_shard(*_):
        visits().to_parquet(source / "late.parquet")

    monkeypatch.setattr(partitions.Partitioner, "add", write_late_shard)
    with pytest.raises(TaskError, match="changed while it was read"):
        open_rows(source, TABLE)
