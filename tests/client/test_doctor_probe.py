"""The doctor's check that deleted masking keys cannot be restored."""

from unittest.mock import Mock

import pytest

from fedbucket.client.doctor_probe import check_final_deletion
from fedbucket.protocol.errors import AccessDenied, StoreUnavailable
from fedbucket.protocol.stores.cloud import CloudStore


@pytest.mark.parametrize(("error", "verdicts"), [(StoreUnavailable, [False]), (AccessDenied, [])])
def test_only_an_outage_fails_the_deletion_check(error, verdicts):
    bucket = Mock(spec=CloudStore, url="gs://keys")
    bucket.protection.side_effect = error("no settings")
    assert [finding.sound for finding in check_final_deletion(bucket)] == verdicts
