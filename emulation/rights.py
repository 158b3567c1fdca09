"""Enforce IAM permissions in front of the Cloud Storage emulator.

The check sits between the SDKs and the emulator, under the cloud's real host name. It identifies the caller by its
token, and answers with Google's 403 unless a grant covers the action, the bucket and the object's name. It does not
emulate roles on a project or an organisation, conditions on time or address, the delay before a new permission applies,
or the control plane (Pub/Sub, Cloud Scheduler, Monitoring).
"""

import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal
from urllib.parse import parse_qsl, urlsplit

from emulation.internet import HttpRequest, HttpResponse
from fedbucket.local.emulators.stores.gcs_requests import target_of

Action = Literal["list", "get", "create", "delete", "own"]
_LISTING = re.compile(r"/storage/v1/b/([^/]+)/o")
_BUCKET = re.compile(r"/storage/v1/b/([^/?]+)")
_ACTIONS: dict[str, Action] = {"GET": "get", "HEAD": "get", "POST": "create", "PUT": "create", "DELETE": "delete"}


@dataclass(frozen=True)
class Grant:
    """One permission. The action `own` allows everything in its bucket.

    Attributes:
        principal: the identity that has the permission, as named by the subject of its token.
        endings: the allowed suffixes of object names, as in the conditions of `infra/modules/contract`. The default
            allows every name.
    """

    principal: str
    action: Action
    bucket: str
    prefix: str = ""
    endings: tuple[str, ...] = ("",)

    def covers(self, principal: str, action: Action, bucket: str, name: str) -> bool:
        """Return whether this permission allows `principal` that action."""
        if principal != self.principal or bucket != self.bucket:
            return False
        if self.action == "own":
            return True
        if action != self.action or not name.startswith(self.prefix):
            return False
        if action == "list":
            return True  # a listing names a prefix, to which the suffixes do not apply
        return name.endswith(self.endings)


def viewer_grants(principal: str, bucket: str, prefix: str = "") -> list[Grant]:
    """Return the grants of roles/storage.objectViewer, on a bucket or a managed folder."""
    return [Grant(principal, "list", bucket, prefix), Grant(principal, "get", bucket, prefix)]


def denial_response(grants: Iterable[Grant], principal: str, request: HttpRequest) -> HttpResponse | None:
    """Return the cloud's 403 response if no grant allows the request, and otherwise None."""
    action, bucket, name = _parse_request(request)
    if any(grant.covers(principal, action, bucket, name) for grant in grants):
        return None
    if action == "own":  # a request about the bucket itself, and not about its objects
        permission = "storage.buckets.get"
    else:
        permission = f"storage.objects.{action}"
    message = f"{principal} does not have {permission} access to {bucket}/{name} (or it may not exist)."
    body = json.dumps({"error": {"code": 403, "message": message, "errors": [{"reason": "forbidden"}]}}).encode()
    return HttpResponse(403, body, (("Content-Type", "application/json"),))


def _parse_request(request: HttpRequest) -> tuple[Action, str, str]:
    """Return a request's action, its bucket, and the object's name or the listed prefix.

    A request that neither lists objects nor names an object counts as the action `own`.
    """
    url = urlsplit(request.target)
    query = dict(parse_qsl(url.query))
    listing = _LISTING.fullmatch(url.path)
    if request.method == "GET" and listing:
        return "list", listing[1], query.get("prefix", "")
    target = target_of(url.path, query, request.body)
    if target:
        bucket, name, _ = target
        return _ACTIONS[request.method], bucket, name
    bucket_match = _BUCKET.match(url.path)
    bucket = bucket_match[1] if bucket_match else ""
    return "own", bucket, ""
