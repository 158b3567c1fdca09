"""Where no right is missing, but a service is off or a login is old, the error says what to type."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from emulation.identities import Issuer, Metadata
from emulation.internet import Answer, Site, internet
from fedbucket.protocol.errors import AccessDenied, StoreError
from fedbucket.protocol.stores import gcs, open_store, retries

PERSON = {"type": "authorized_user", "client_id": "c", "client_secret": "s", "refresh_token": "r"}
JSON = (("Content-Type", "application/json"),)


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Site]]:
    """Google, as a function finds it; a test puts other sites in their places."""
    metadata = Metadata(Issuer("https://accounts.google.com"))
    found: dict[str, Site] = dict.fromkeys(("metadata.google.internal", "169.254.169.254"), metadata)
    found |= dict.fromkeys(("storage.googleapis.com", "oauth2.googleapis.com"), lambda _: Answer(502))
    monkeypatch.setattr(retries, "PAUSES", ())
    gcs._default_credential.cache_clear()
    with internet(found, tmp_path) as variables:
        for name, value in {**variables, "CLOUDSDK_CONFIG": str(tmp_path)}.items():
            monkeypatch.setenv(name, value)
        for name in ("STORAGE_EMULATOR_HOST", "GOOGLE_APPLICATION_CREDENTIALS"):
            monkeypatch.delenv(name, raising=False)
        yield found
    gcs._default_credential.cache_clear()


def refused(reason: str) -> Site:
    body = {"error": {"code": 403, "message": "no", "errors": [{"domain": "global", "reason": reason}]}}
    return lambda _: Answer(403, json.dumps(body).encode(), JSON)


def test_a_service_that_is_off_is_no_lack_of_rights(sites: dict[str, Site]) -> None:
    sites["storage.googleapis.com"] = refused("accessNotConfigured")
    with pytest.raises(StoreError, match=r"run `gcloud services enable storage\.googleapis\.com`") as caught:
        open_store("gs://bucket").stat("a")
    assert not isinstance(caught.value, AccessDenied)


def test_a_lack_of_rights_is_one(sites: dict[str, Site]) -> None:
    sites["storage.googleapis.com"] = refused("forbidden")
    with pytest.raises(AccessDenied, match="check the credentials and their IAM permissions"):
        open_store("gs://bucket").stat("a")


def test_a_login_that_has_expired_says_how_to_log_in(
    sites: dict[str, Site], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told = {"error": "invalid_grant", "error_description": "Token has been expired or revoked."}
    sites["oauth2.googleapis.com"] = lambda _: Answer(400, json.dumps(told).encode(), JSON)
    (tmp_path / "person.json").write_text(json.dumps(PERSON))
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "person.json"))
    with pytest.raises(StoreError, match="the login has expired: run `gcloud auth application-default login`"):
        open_store("gs://bucket").stat("a")
