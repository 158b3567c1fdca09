"""The IAM policy of each party of a consortium on S3-compatible storage. One policy covers all studies."""

import re
from importlib.resources import files

from fedbucket.protocol.consortium.records import Members
from fedbucket.protocol.stores import urls


def s3_policies(parent: str, members: Members) -> dict[str, str]:
    """Return each party's policy by its file name; empty unless the URL `parent` is an S3 bucket."""
    url_parts = urls.split(parent)
    if url_parts is None:
        return {}
    scheme, bucket, prefix = url_parts
    if scheme.name != "s3":
        return {}

    # The policy templates have the placeholders BUCKET, FEDERATION and CLIENT.
    # With a URL such as s3://bucket/prefix, every object path needs the prefix, but the bare bucket must not get it.
    # All paths in a client's template are under FEDERATION, so the prefix goes there. The parent's template has other
    # paths too, such as BUCKET/probe-*, so there the prefix goes after every "BUCKET/".
    root = f"{bucket}/{prefix}/" if prefix else f"{bucket}/"
    parent_values = {"BUCKET/": root, "FEDERATION": members.consortium, "BUCKET": bucket}
    policies = {"parent.json": _fill("parent", parent_values)}

    folder = f"{prefix}/{members.consortium}".lstrip("/")  # the prefix may be empty
    for client in members.signing_keys:
        policies[f"client-{client}.json"] = _fill("client", {"BUCKET": bucket, "FEDERATION": folder, "CLIENT": client})
    return policies


def _fill(role: str, names: dict[str, str]) -> str:
    """Replace the placeholders in a role's template. If several match at one position, the first in `names` wins."""
    template = (files("fedbucket.deployment.cloud") / f"s3-{role}-policy.json").read_text(encoding="utf-8")
    return re.sub("|".join(names), lambda match: names[match[0]], template)
