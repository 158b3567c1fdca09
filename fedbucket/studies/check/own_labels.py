"""Compare a study's labels with the dictionary that the member has published for the study's table."""

from pathlib import PurePath

from fedbucket.client.consortium.dictionaries import read_own_codes
from fedbucket.protocol import keys
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import ClientSettings, FederationSettings, FileFormat
from fedbucket.protocol.stores import open_store
from fedbucket.tables.dictionaries.label_conflicts import compare_labels

_LABELLED_SUFFIXES = (".sav", ".zsav", ".dta")


def compare_own_labels(client: ClientSettings, settings: FederationSettings) -> list[Notice]:
    """Return the notices of `compare_labels`. `client` has the study's table selected."""
    consortium = keys.consortium_of(settings.name)
    if client.approvals is None or consortium is None or settings.study is None or settings.table is None:
        return []
    codes = read_own_codes(open_store(client.approvals, client.identity), consortium, settings.study.table)
    declared = client.file or FileFormat()
    has_labels = declared.value_labels and PurePath(client.data).suffix.lower() in _LABELLED_SUFFIXES
    reads_by_label = settings.uses_dp and has_labels and declared.reads_by_label
    return list(compare_labels(settings.table, codes or (), declared, reads_by_label=reads_by_label))
