"""A study that a later version of fedbucket has published."""

import json

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Proposal, proposal_key
from fedbucket.protocol.documents import sha256

LATER = "grove.later"


def publish_later(grove, like, is_stated=True, roster=("alder", "birch"), **table):
    """Publish a study whose settings this version cannot read, and return the digest of those settings.

    Args:
        grove: the consortium's `MemberFolders`.
        like: the settings on which the study is based.
        is_stated: whether the study states which version it requires.
        table: changes to the [table] section. By default, one unknown setting is added.
    """
    content = json.loads(like.to_bytes()) | {"name": LATER}
    content["table"] |= table or {"later_setting": 2}
    data = json.dumps(content).encode()
    grove.bucket.create(str(keys.Settings(LATER)), data)
    if is_stated:
        requirement = {"federation": LATER, "version": "9.1.0", "roster": roster, "later_field": []}
        grove.bucket.create(str(keys.RequiredVersion(LATER)), json.dumps(requirement).encode())
    grove.bucket.create(proposal_key(LATER), Proposal(federation=LATER, settings_sha256=sha256(data)).to_bytes())
    grove.sweep("birch")  # birch learns of a study through its function
    return sha256(data)
