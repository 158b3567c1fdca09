"""Warn the coordinator of members whose version reads the labelled cells of a private study by their codes."""

from collections.abc import Iterator

from fedbucket.protocol.consortium.liveness import Liveness
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.releases import parse_version
from fedbucket.wording import series

_READS_BY_CODE = (0, 10)


def warn_of_code_readers(settings: FederationSettings, liveness: Liveness) -> Iterator[Notice]:
    """Yield a warning if a member of a private table study is known to run fedbucket 0.10."""
    if not settings.uses_dp or settings.table is None or settings.table.version == 1:
        return
    members = liveness.select_members(lambda member: parse_version(member.version or "")[:2] == _READS_BY_CODE)
    if members:
        yield Notice(
            "old-party",
            f"At {series(members)}, fedbucket 0.10.0 still reads the labelled cells of SPSS and Stata files by code.",
            "If those codes number the values that occur, one row can shift all others, and ε does not hold there.",
            "A member with such a file should upgrade before it approves the study.",
        )
