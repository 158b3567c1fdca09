"""A study that a later version of fedbucket has published."""

import json

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Proposal, proposal_key
from fedbucket.protocol.documents import sha256

NEWER_STUDY = "grove.later"


def publish_newer_study(folders, like, is_stated=True, roster=("alder", "birch"), **table):
    """Publish a study whose settings this version cannot read, and return the digest of those settings.

    Args:
        folders: the consortium's `MemberFolders`.
        like: the settings on which the study is based.
        is_stated: whether the study states which version it requires.
        table: changes to the [table] section. By default, one unknown setting is added.
    """
    content = json.loads(like.to_bytes()) | {"name": NEWER_STUDY}
    content["table"] |= table or {"later_setting": 2}
    data = json.dumps(content).encode()
    folders.bucket.create(str(keys.Settings(NEWER_STUDY)), data)
    if is_stated:
        requirement = {"federation": NEWER_STUDY, "version": "9.1.0", "roster": roster, "later_field": []}
        folders.bucket.create(str(keys.RequiredVersion(NEWER_STUDY)), json.dumps(requirement).encode())
    folders.bucket.create(
        proposal_key(NEWER_STUDY), Proposal(federation=NEWER_STUDY, settings_sha256=sha256(data)).to_bytes()
    )
    folders.sweep("birch")  # birch learns of a study through its function
    return sha256(data)
