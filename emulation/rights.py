"""Who may do what in Google's buckets: a door in front of their emulator, which enforces rights as the cloud does.

It stands between the SDKs and the emulator, under the cloud's real name. It knows who asks by the token alone, and
answers 403 in Google's words to whoever was not granted that by action, bucket, prefix and ending of the name. What it
cannot enforce: roles on a project or an organisation, conditions on time or address, the minutes until a new right is
known, and the control plane (Pub/Sub, Cloud Scheduler, Monitoring), which is not emulated.
"""

import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal
from urllib.parse import parse_qsl, urlsplit

from emulation.internet import Answer, Asked
from fedbucket.local.emulators.stores.gcs_requests import target_of

Action = Literal["list", "get", "create", "delete", "own"]
_LISTING = re.compile(r"/storage/v1/b/([^/]+)/o")
_BUCKET = re.compile(r"/storage/v1/b/([^/?]+)")
_ACTIONS: dict[str, Action] = {"GET": "get", "HEAD": "get", "POST": "create", "PUT": "create", "DELETE": "delete"}


@dataclass(frozen=True)
class Grant:
    """One right; whoever has `own` on a bucket may do everything there.

    Attributes:
        who: the subject of a token.
        endings: of the names of objects; conditions of `infra/modules/contract` are such.
    """

    who: str
    action: Action
    bucket: str
    prefix: str = ""
    endings: tuple[str, ...] = ("",)

    def covers(self, who: str, action: Action, bucket: str, name: str) -> bool:
        """Return whether this right allows `who` that action."""
        if (who, bucket) != (self.who, self.bucket):
            return False
        named = name.startswith(self.prefix) and (action == "list" or name.endswith(self.endings))
        return self.action == "own" or (action == self.action and named)


def viewer(who: str, bucket: str, prefix: str = "") -> list[Grant]:
    """Return what roles/storage.objectViewer grants, on a bucket or a managed folder."""
    return [Grant(who, "list", bucket, prefix), Grant(who, "get", bucket, prefix)]


def refusal(grants: Iterable[Grant], who: str, asked: Asked) -> Answer | None:
    """Return the cloud's answer to somebody without the right to what is asked; None for whoever has it."""
    action, bucket, name = _wanted(asked)
    if any(grant.covers(who, action, bucket, name) for grant in grants):
        return None
    if action == "own":
        right = "storage.buckets.get"
    else:
        right = f"storage.objects.{action}"
    message = f"{who} does not have {right} access to {bucket}/{name} (or it may not exist)."
    body = json.dumps({"error": {"code": 403, "message": message, "errors": [{"reason": "forbidden"}]}}).encode()
    return Answer(403, body, (("Content-Type", "application/json"),))


def _wanted(asked: Asked) -> tuple[Action, str, str]:
    """Return what a request wants: the action, the bucket, and the name, or the beginning of names."""
    url = urlsplit(asked.target)
    query = dict(parse_qsl(url.query))
    if asked.method == "GET" and (listing := _LISTING.fullmatch(url.path)):
        return "list", listing[1], query.get("prefix", "")
    target = target_of(url.path, query, asked.body)
    if target:
        return _ACTIONS[asked.method], target[0], target[1]
    found = _BUCKET.match(url.path)
    return "own", found[1] if found else "", ""
