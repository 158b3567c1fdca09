"""The last release reads the invitation of every default kind of study that it can run, and `invite` says so."""

import json
import re
from contextlib import chdir
from pathlib import Path

import numpy as np
import pytest

from fedbucket import __version__, new_from_model
from fedbucket.protocol.consortium.invitations import Invitation, canonical_json_bytes, read_invitation
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import InvalidDocument
from tests.compatibility.make_fixtures import RELEASE, extract_release
from tests.compatibility.released_code import run_released
from tests.compatibility.table_studies import MODELS, fedbucket, parent_url, write_draft, write_tables

READER = """
import pathlib, sys
from fedbucket.protocol.errors import InvalidDocument
from fedbucket.protocol.consortium.invitations import read_invitation
for path in sys.argv[1:]:
    try:
        print(bool(read_invitation(pathlib.Path(path))))
    except InvalidDocument:
        print(False)
"""
OTHER_KINDS = {
    "task": ("--epsilon", 4),
    "fedavg": ("--no-privacy",),
    "dp-sgd": ("--epsilon", 4, "--mechanism", "dp-sgd"),
    "mlp": ("--model", "mlp", "--no-privacy", "--target", "outcome", "--from", "a.csv"),
    "numbers": ("--target", "days", "--from", "a.csv"),
}


def draft(kind):
    if kind == "script":
        new_from_model("study", {"mean": np.zeros(3)}, {"a": 500, "b": 500, "c": 500})
    elif kind in OTHER_KINDS:
        write_tables()
        fedbucket("new", "study", *OTHER_KINDS[kind])
    else:
        if kind == "encoder":
            from tests.support.learners.tiny_encoders import save_encoder  # it needs transformers

            save_encoder(Path("encoder"), "text")
        write_draft(kind)


@pytest.fixture(scope="module")
def stated_versions(tmp_path_factory):
    """The version that `invite` names for each invitation, by its path."""
    pytest.importorskip("transformers")
    versions = {}
    for kind in ["script", *OTHER_KINDS, *(name for name in MODELS if name != "task-exact")]:
        with chdir(tmp_path_factory.mktemp(kind)):
            draft(kind)
            printed = fedbucket("invite", "study/federation.toml", "--parent", parent_url(), "--name", "grove")
            stated = re.search(r"needs fedbucket (\S+)", printed)
            versions[Path("grove.invitation.json").resolve()] = stated[1]
    return versions


@pytest.mark.lengthy
def test_the_release_reads_every_invitation_without_a_newer_method(stated_versions, tmp_path):
    verdicts = run_released(extract_release(tmp_path), "-c", READER, *stated_versions).split()
    for (path, stated), verdict in zip(stated_versions.items(), verdicts, strict=True):
        table = read_invitation(path).table
        has_newer_method = table is not None and (table.has_class_levels or table.has_level_round)
        assert (stated, verdict) == ((__version__, "False") if has_newer_method else (RELEASE, "True")), path


@pytest.mark.parametrize(("is_intact", "remedy"), [(True, "needs a newer fedbucket"), (False, "Ask the coordinator")])
def test_invitation_of_a_later_version_asks_for_an_upgrade(tmp_path, is_intact, remedy):
    invitation = Invitation(consortium="grove", id="1" * 64, parent="s3://shared")
    content = json.loads(invitation.to_bytes()) | {"later": True}
    if is_intact:
        content["checksum"] = sha256(canonical_json_bytes(json.dumps(content).encode(), "checksum"))
    path = tmp_path / "grove.invitation.json"
    path.write_text(json.dumps(content))
    with pytest.raises(InvalidDocument, match=remedy):
        read_invitation(path)
