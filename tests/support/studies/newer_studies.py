"""A study that a later version has published."""

import json

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Proposal, proposal_key
from fedbucket.protocol.documents import sha256

LATER = "grove.later"


def publish_later(grove, like, is_stated=True, roster=("alder", "birch"), **table):
    """Publish what a later version might: a study like another one, with settings that this version cannot read."""
    content = json.loads(like.to_bytes()) | {"name": LATER}
    content["table"] |= table or {"later_setting": 2}
    data = json.dumps(content).encode()
    grove.bucket.create(str(keys.Settings(LATER)), data)
    if is_stated:
        requirement = {"federation": LATER, "version": "9.1.0", "roster": roster, "later_field": []}
        grove.bucket.create(str(keys.RequiredVersion(LATER)), json.dumps(requirement).encode())
    grove.bucket.create(proposal_key(LATER), Proposal(federation=LATER, settings_sha256=sha256(data)).to_bytes())
    grove.sweep("birch")
    return sha256(data)
