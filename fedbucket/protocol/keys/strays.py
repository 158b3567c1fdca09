"""Recognise a file in a client's folder whose name means nothing to the protocol."""

import re

from fedbucket.protocol.keys.heartbeats import is_heartbeat
from fedbucket.protocol.keys.parsing import parse
from fedbucket.protocol.keys.patterns import FEDERATION
from fedbucket.protocol.keys.probes import PROBES

_UPLOAD = re.compile(rf"{FEDERATION}/updates/.*[^/]", re.ASCII | re.DOTALL)  # a final slash marks an empty folder


def is_unknown_upload(name: str) -> bool:
    """Return whether an object lies below `updates/`, and is no key, heartbeat or probe."""
    is_probe = name.rpartition("/")[2].startswith(f"{PROBES}.") and name.endswith(".unmask.json")
    return _UPLOAD.fullmatch(name) is not None and parse(name) is None and not is_heartbeat(name) and not is_probe
