"""The rounded summary that `client.check` prints."""

import numpy as np
import pytest

from fedbucket.networks.pytorch.preparation.data_summary import summarise


@pytest.mark.parametrize(("gaps", "shown"), [(0, "≤ 5 %"), (3, "≤ 5 %"), (28, "30 %"), (97, "≥ 95 %"), (100, "100 %")])
def test_a_rounded_share_of_gaps_never_reads_as_none_or_all(gaps, shown):
    values = np.arange(100.0)
    values[:gaps] = np.nan
    _header, row = summarise({"income": values}, {}, classes=())
    assert row.rpartition("  ")[2] == shown
