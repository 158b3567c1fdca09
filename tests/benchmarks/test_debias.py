"""The benchmark of `privacy.debias` compares runs that differ in nothing else."""

from benchmarks.privacy.debias import with_debias
from benchmarks.privacy.privacy_price import EXAMPLES, settings_of
from examples.in_memory import write_partition
from fedbucket.studies.propose.changes import find_changes


def test_only_debias_changes(tmp_path):
    settings = settings_of(write_partition(EXAMPLES["digits"], 0, tmp_path), unit="example", epsilon=0.5)
    assert find_changes(settings, with_debias(settings, "none")) == {"privacy.debias": ("exact", "none")}
