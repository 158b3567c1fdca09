"""`start` warns of members whose version reads labelled cells by their codes."""

from fedbucket.protocol.consortium.heartbeats import Presence
from fedbucket.protocol.consortium.liveness import Liveness
from fedbucket.studies.propose.code_readers import warn_of_code_readers
from tests.support.data.tables import table_settings

VERSIONS = {"a": "0.9.0", "b": "0.10.0", "c": "0.11.0", "d": None}
LIVENESS = Liveness("0.2.0", Presence(), {name: Presence(version=version) for name, version in VERSIONS.items()})


def test_only_members_at_0_10_are_named():
    (notice,) = warn_of_code_readers(table_settings(), LIVENESS)
    assert notice.sentence.startswith("At b, ")


def test_an_exact_study_gets_no_warning():
    assert not list(warn_of_code_readers(table_settings(privacy={"mechanism": "none"}), LIVENESS))
