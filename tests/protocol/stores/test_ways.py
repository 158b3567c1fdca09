"""If a service is disabled or a login has expired, the error gives the command that fixes it."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from emulation.identities import Issuer, Metadata
from emulation.internet import HttpResponse, Site, internet
from fedbucket.protocol.errors import AccessDenied, StoreError
from fedbucket.protocol.stores import gcs, open_store, retries

USER_CREDENTIALS = {"type": "authorized_user", "client_id": "c", "client_secret": "s", "refresh_token": "r"}
JSON = (("Content-Type", "application/json"),)


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Site]]:
    """Fake Google services by host name, which a test may replace. A proxy on loopback serves them."""
    metadata = Metadata(Issuer("https://accounts.google.com"))
    services: dict[str, Site] = dict.fromkeys(("metadata.google.internal", "169.254.169.254"), metadata)
    services |= dict.fromkeys(("storage.googleapis.com", "oauth2.googleapis.com"), lambda _: HttpResponse(502))
    monkeypatch.setattr(retries, "PAUSES", ())
    gcs._default_credential.cache_clear()
    with internet(services, tmp_path) as variables:
        for name, value in {**variables, "CLOUDSDK_CONFIG": str(tmp_path)}.items():
            monkeypatch.setenv(name, value)
        for name in ("STORAGE_EMULATOR_HOST", "GOOGLE_APPLICATION_CREDENTIALS"):
            monkeypatch.delenv(name, raising=False)
        yield services
    gcs._default_credential.cache_clear()


def refused(reason: str) -> Site:
    """Return a fake service that answers every request with Google's error 403 for this reason."""
    body = {"error": {"code": 403, "message": "no", "errors": [{"domain": "global", "reason": reason}]}}
    return lambda _: HttpResponse(403, json.dumps(body).encode(), JSON)


def test_disabled_service_is_not_access_denied(sites: dict[str, Site]) -> None:
    sites["storage.googleapis.com"] = refused("accessNotConfigured")
    with pytest.raises(StoreError, match=r"run `gcloud services enable storage\.googleapis\.com`") as caught:
        open_store("gs://bucket").stat("a")
    assert not isinstance(caught.value, AccessDenied)


def test_missing_permission_is_access_denied(sites: dict[str, Site]) -> None:
    sites["storage.googleapis.com"] = refused("forbidden")
    with pytest.raises(AccessDenied, match="check the credentials and their IAM permissions"):
        open_store("gs://bucket").stat("a")


def test_expired_login_gives_the_login_command(
    sites: dict[str, Site], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    error = {"error": "invalid_grant", "error_description": "Token has been expired or revoked."}
    sites["oauth2.googleapis.com"] = lambda _: HttpResponse(400, json.dumps(error).encode(), JSON)
    (tmp_path / "person.json").write_text(json.dumps(USER_CREDENTIALS))
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "person.json"))
    with pytest.raises(StoreError, match="the login has expired: run `gcloud auth application-default login`"):
        open_store("gs://bucket").stat("a")
