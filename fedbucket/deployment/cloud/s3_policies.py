"""The IAM policy of each party of a consortium on S3-compatible storage. One policy covers all studies."""

import re
from importlib.resources import files

from fedbucket.protocol.consortium.records import Members
from fedbucket.protocol.stores import urls


def s3_policies(parent: str, members: Members) -> dict[str, str]:
    """Return each party's policy by its file name; empty unless the URL `parent` is an S3 bucket."""
    found = urls.split(parent)
    if found is None or found[0].name != "s3":
        return {}
    _, bucket, prefix = found
    names = {"BUCKET": bucket, "FEDERATION": f"{prefix}/{members.consortium}".lstrip("/")}
    clients = {f"client-{client}.json": _fill("client", names | {"CLIENT": client}) for client in members.signing_keys}
    # The parent's template also names objects outside the consortium, which lie below the prefix too.
    below = {"BUCKET/": f"{bucket}/{prefix}/" if prefix else f"{bucket}/", "FEDERATION": members.consortium}
    return {"parent.json": _fill("parent", below | {"BUCKET": bucket})} | clients


def _fill(role: str, names: dict[str, str]) -> str:
    template = (files("fedbucket.deployment.cloud") / f"s3-{role}-policy.json").read_text(encoding="utf-8")
    return re.sub("|".join(names), lambda match: names[match[0]], template)
