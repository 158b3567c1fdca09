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

    # The policy templates have the placeholders BUCKET, FEDERATION and CLIENT. FEDERATION becomes the consortium's
    # folder, which holds all of its studies.
    # In the parent's template, "BUCKET" alone names the bucket, and "BUCKET/" starts an object's path. With a URL such
    # as s3://bucket/prefix, only the paths get the prefix.
    root = f"{bucket}/{prefix}/" if prefix else f"{bucket}/"
    parent_values = {"BUCKET": bucket, "BUCKET/": root, "FEDERATION": members.consortium}
    policies = {"parent.json": _fill("parent", parent_values)}

    # In a client's template, all paths are under FEDERATION, so that placeholder gets the prefix.
    folder = f"{prefix}/{members.consortium}".lstrip("/")  # the prefix may be empty
    for client in members.signing_keys:
        policies[f"client-{client}.json"] = _fill("client", {"BUCKET": bucket, "FEDERATION": folder, "CLIENT": client})
    return policies


def _fill(role: str, values: dict[str, str]) -> str:
    """Replace the placeholders in a role's template. If several match at one position, the longest wins."""
    template = (files("fedbucket.deployment.cloud") / f"s3-{role}-policy.json").read_text(encoding="utf-8")
    longest_first = sorted(values, key=len, reverse=True)
    return re.sub("|".join(longest_first), lambda match: values[match[0]], template)
