"""`prune --delete` in buckets with versions or a retention policy.

MinIO has both. The emulators of Google Cloud and Azure have neither, so a proxy adds an old version or a refusal.
"""

import json
import secrets
import shutil
from datetime import UTC, datetime, timedelta
from urllib.parse import parse_qs, unquote, urlsplit

import boto3
import numpy as np
import pytest

from fedbucket.protocol import keys
from fedbucket.protocol.deletions import is_deleted
from fedbucket.protocol.stores import open_store, s3
from tests.support.servers.minio import running_minio
from tests.support.stores.front import Handler, bucket_behind_proxy
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy

DELETE = "prune --study solo --delete --yes"
PRUNED = str(keys.Answer("solo", "hill", 0))


@pytest.fixture(scope="module")
def minio(tmp_path_factory):
    if not (shutil.which("minio") and shutil.which("mc")):
        pytest.skip("MinIO is not installed")
    with running_minio(tmp_path_factory.mktemp("minio")) as server:
        yield server


def log_in(monkeypatch, environment):
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(s3, "_session", boto3.Session())  # a session keeps its first credentials


@pytest.fixture
def bucket(minio, monkeypatch):
    name = f"b{secrets.token_hex(4)}"
    minio.mc("mb", "--with-lock", f"store/{name}")  # which turns on versioning
    log_in(monkeypatch, minio.environment())
    return name


def end_study(folder, url):
    """Leave the stopped study "solo" in a bucket, with a model and a pruned update."""
    parties = Parties(folder)
    parties.url = url
    np.savez(folder / "parent/initial.npz", coef=np.zeros(3, np.float32))
    parties.run("parent", "new solo --weights initial.npz --client hill=600 --no-privacy")
    parties.parent("start solo/federation.toml --yes")
    parties.parent("stop --study solo --yes")
    parties.store.create(PRUNED, b"weights")
    parties.store.remove(PRUNED)
    return parties


def list_weight_versions(bucket):
    listing = boto3.Session().client("s3").list_object_versions(Bucket=bucket)
    entries = listing.get("Versions", []) + listing.get("DeleteMarkers", [])
    return sorted(entry["Key"] for entry in entries if entry["Key"].endswith(".safetensors"))


def test_every_version_of_the_study_is_erased_and_no_other(bucket, tmp_path):
    parties = end_study(tmp_path, f"s3://{bucket}")
    others = [str(keys.Model("solo-2", 0))]
    for key in others:
        open_store(f"s3://{bucket}").create(key, b"weights")
    before = list_weight_versions(bucket)
    assert "old version (7 B)" in parties.parent("prune --study solo --delete", status=1)
    assert list_weight_versions(bucket) == before
    parties.parent(DELETE)
    assert list_weight_versions(bucket) == others


def test_a_missing_permission_is_named_and_a_rerun_finishes(minio, bucket, tmp_path, monkeypatch):
    action = "s3:DeleteObjectVersion"
    parties = end_study(tmp_path, f"s3://{bucket}")
    statements = [
        {"Effect": effect, "Action": [name], "Resource": ["arn:aws:s3:::*"]}
        for effect, name in (("Allow", "s3:*"), ("Deny", action))
    ]
    (tmp_path / "policy.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": statements}))
    log_in(monkeypatch, minio.add_user(bucket, tmp_path / "policy.json"))
    assert action in parties.parent(DELETE, status=1)
    log_in(monkeypatch, minio.environment())
    parties.parent(DELETE)
    assert list_weight_versions(bucket) == []


def test_object_lock_leaves_the_study_as_it_is(minio, bucket, tmp_path):
    minio.mc("retention", "set", "--default", "compliance", "1d", f"store/{bucket}")
    parties = end_study(tmp_path, f"s3://{bucket}")
    before = list_weight_versions(bucket)
    assert "Object Lock" in parties.parent(DELETE, status=1)
    assert list_weight_versions(bucket) == before
    assert not is_deleted(parties.store, "solo")


def test_a_legal_hold_keeps_only_its_object_and_status_says_so(bucket, tmp_path):
    parties = end_study(tmp_path, f"s3://{bucket}")
    client = boto3.Session().client("s3")
    model = str(keys.Model("solo", 0))
    held = {"Bucket": bucket, "Key": model, "VersionId": client.head_object(Bucket=bucket, Key=model)["VersionId"]}
    client.put_object_legal_hold(**held, LegalHold={"Status": "ON"})
    parties.store.remove(model)  # a hold on the newest current object would prevent the whole deletion
    assert model in parties.parent(DELETE, status=1)
    assert list_weight_versions(bucket) == [model, model], "the version and its delete marker"
    assert "incomplete" in parties.parent("status --study solo")
    assert "incomplete" in json.loads(parties.parent("status --study solo --json"))["warning"]

    client.put_object_legal_hold(**held, LegalHold={"Status": "OFF"})
    parties.parent(DELETE)
    assert list_weight_versions(bucket) == []
    assert "incomplete" not in parties.parent("status --study solo")


def test_a_refused_removal_keeps_only_its_object(tmp_path):
    with bucket_behind_proxy("gcs") as proxy:
        parties = end_study(tmp_path, proxy.url)
        for round_ in (1, 2):
            parties.store.create(str(keys.Answer("solo", "hill", round_)), b"weights")
        refusal = (403, '"retentionPolicyNotMet"')
        proxy.rule = lambda request: refusal if request.method == "DELETE" and "models" in request.path else None
        assert "incomplete" in parties.parent(DELETE, status=1)
        assert list(parties.store.list(keys.updates("solo", "hill"))) == []


@pytest.mark.parametrize(
    ("cloud", "refusal"), [("gcs", (403, '"retentionPolicyNotMet"')), ("azure", (409, "BlobImmutableDueToPolicy"))]
)
def test_a_retention_policy_is_named(tmp_path, cloud, refusal):
    with bucket_behind_proxy(cloud) as proxy:
        parties = end_study(tmp_path, proxy.url)
        proxy.rule = lambda request: refusal if request.method == "DELETE" else None
        assert "retention policy" in parties.parent(DELETE, status=1)
        assert not is_deleted(parties.store, "solo")


@pytest.mark.parametrize(
    ("reason", "held_round"),
    [('"objectUnderActiveHold"', 1), ("is under active Temporary hold", 1), ("is under active Event-Based hold", 2)],
)
def test_a_hold_in_cloud_storage_keeps_only_its_object(tmp_path, reason, held_round):
    """The update of round 2 is the study's newest object."""
    with bucket_behind_proxy("gcs") as proxy:
        parties = end_study(tmp_path, proxy.url)
        for round_ in (1, 2):
            parties.store.create(str(keys.Answer("solo", "hill", round_)), b"weights")
        held = str(keys.Answer("solo", "hill", held_round))
        refusal = (403, reason)
        proxy.rule = lambda request: refusal if request.method == "DELETE" and held in unquote(request.path) else None
        for _ in range(2):
            printed = parties.parent(DELETE, status=1)
            assert "an object hold" in printed
            assert "IAM" not in printed
        assert [info.key for info in parties.store.list("solo/") if info.key.endswith(".safetensors")] == [held]


@pytest.mark.parametrize("unimplemented", ["?versions", "?version"], ids=["the listing", "also the setting"])
def test_a_store_without_versions_deletes_completely(tmp_path, unimplemented):
    with bucket_behind_proxy("s3") as proxy:
        parties = end_study(tmp_path, proxy.url)
        proxy.rule = lambda request: (501, "NotImplemented") if unimplemented in request.path else None
        parties.parent(DELETE)
        assert list(parties.store.list(keys.models("solo"))) == []
        assert "incomplete" not in parties.parent("status --study solo")


def test_versions_that_cannot_be_listed_are_reported(tmp_path):
    with bucket_behind_proxy("s3") as proxy:
        client = boto3.Session().client("s3")
        client.put_bucket_versioning(Bucket=urlsplit(proxy.url).netloc, VersioningConfiguration={"Status": "Enabled"})
        parties = end_study(tmp_path, proxy.url)
        proxy.rule = lambda request: (501, "NotImplemented") if "?versions" in request.path else None
        assert "old versions may remain" in parties.parent(DELETE, status=1)


OLD_VERSION = {
    "gcs": json.dumps({"items": [{"name": PRUNED, "generation": "7", "timeDeleted": "2026-01-01T00:00:00.0Z"}]}),
    "azure": f"<EnumerationResults><Blobs><Blob><Name>{PRUNED}</Name><VersionId>7</VersionId><Properties>"
    "<Content-Length>7</Content-Length><BlobType>BlockBlob</BlobType></Properties></Blob></Blobs></EnumerationResults>",
}
SOFT_DELETE = {
    "gcs": json.dumps({"softDeletePolicy": {"retentionDurationSeconds": str(9 * 86400)}}),
    "azure": "<StorageServiceProperties><Cors/><DeleteRetentionPolicy><Enabled>true</Enabled><Days>9</Days>"
    "</DeleteRetentionPolicy></StorageServiceProperties>",
}


@pytest.mark.parametrize("cloud", ["gcs", "azure"])
def test_an_old_version_is_erased_by_its_id_and_soft_deletion_is_dated(tmp_path, monkeypatch, cloud):
    forward = Handler.forward
    erased = []

    def answer(text, status=200):
        content_type = "application/xml" if cloud == "azure" else "application/json"
        return status, [("Content-Type", content_type), ("Content-Length", str(len(text)))], text.encode()

    def with_old_version(handler, request):
        url = urlsplit(request.path)
        query = parse_qs(url.query)
        if request.method == "DELETE" and ["7"] in (query.get("generation"), query.get("versionid")):
            erased.append(url.path)
            return answer("", status=202)
        if "versions" in url.query and PRUNED.startswith(query["prefix"][0]) and not erased:
            return answer(OLD_VERSION[cloud])
        if "restype=service" in url.query or url.path.split("/")[-2] == "b":
            return answer(SOFT_DELETE[cloud])
        return forward(handler, request)

    with bucket_behind_proxy(cloud) as proxy:
        parties = end_study(tmp_path, proxy.url)
        monkeypatch.setattr(Handler, "forward", with_old_version)
        started_at = datetime.now(UTC)
        printed = parties.parent(DELETE)
    assert len(erased) == 1
    assert any(f"until {time.date() + timedelta(days=9)}" in printed for time in (started_at, datetime.now(UTC)))
