"""The keys of probes, the small objects with which `fedbucket doctor` tests a deployment's triggers and permissions."""

import re

from fedbucket.protocol.keys.patterns import FEDERATION

PROBES = "probe-"
"""The prefix of every probe's file name."""

_PROBE_REQUEST = re.compile(
    rf"(?:{FEDERATION}/(?:public/models|inbox)/)?probe-\.(?P<name>[0-9a-f]{{12}})\.unmask\.json", re.ASCII
)


def probe(prefix: str, name: str) -> str:
    """Return the key of a probe.

    The key imitates the shape of an unmasking answer: "probe-" has six characters, like a round number, and the suffix
    is the same. The IAM conditions in `infra/modules/contract` therefore accept a probe wherever a party may create
    objects, without any wider permission.

    Args:
        prefix: a key prefix that ends with a slash, or "".
        name: an identifier.
    """
    return f"{prefix}{PROBES}.{name}.unmask.json"


def parse_probe_name(key: str) -> str | None:
    """Return the name of a probe that asks a function for its self-check; None for any other object.

    Such a probe is placed under a prefix where new objects trigger a function. In the parent bucket, no client can
    write there. The parent, however, can write to a client's inbox. To keep the parent from starting a client's
    self-check, `probing.ProbeResponder.answer` also requires a copy of the probe in the party's own bucket.
    """
    match = _PROBE_REQUEST.fullmatch(key)
    return match["name"] if match else None
