"""An invitation that this version cannot read names the cause."""

import json

import pytest

from fedbucket.protocol.consortium.invitations import Invitation, canonical_json_bytes, read_invitation
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import InvalidDocument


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
