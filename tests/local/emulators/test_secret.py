"""The buckets of an emulated run hold rows, and serve nobody who lacks the run's secret."""

from itertools import product
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import pytest
from google.cloud import storage

from fedbucket.local.emulators.storage import list_variables, running_storage
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol.stores import open_store

WRONG_PASSWORD = {"Authorization": "Basic ZW11bGF0b3I6"}  # "emulator:"
ROWS = b"age,died\n61,1\n" * 700_000  # large enough for an upload in several requests


def refusal_of(url, headers=None):
    with pytest.raises(HTTPError) as refused:
        urlopen(Request(url, headers=headers or {})).close()
    refused.value.close()
    return refused.value.code


@pytest.mark.lengthy
def test_a_second_run_in_one_process_uses_its_own_secret(monkeypatch):
    placement = SimpleNamespace(parent="own hardware", places={})
    monkeypatch.setattr("fedbucket.local.emulators.storage._fill_buckets", lambda *_: make_bucket("s3://data-south"))
    for _ in range(2):
        with running_storage(placement, None, None, lambda _: None):
            open_store("s3://data-south").create("rows.csv", b"age")
            assert open_store("s3://data-south").read("rows.csv") == b"age"


@pytest.mark.lengthy
def test_another_user_cannot_read_the_buckets(monkeypatch):
    buckets = ["gs://data-north", "s3://data-south"]
    placement = SimpleNamespace(parent="gcp", places={"south": "own hardware"})
    monkeypatch.setattr("fedbucket.local.emulators.storage._fill_buckets", lambda *_: list(map(make_bucket, buckets)))
    events = []
    with running_storage(placement, None, SimpleNamespace(gcs_object=events.append), lambda _: None) as emulators:
        for bucket in buckets:
            with open_store(bucket).writer("rows.csv", len(ROWS)) as file:
                file.write(ROWS)
            assert open_store(bucket).read("rows.csv", limit=len(ROWS)) == ROWS
        variables = list_variables(emulators)
        google = urlsplit(variables["STORAGE_EMULATOR_HOST"])
        (listed,) = storage.Client(project="emulator").list_blobs("data-north")
        assert listed.download_as_bytes() == ROWS  # by the link in its metadata
        download = "download/storage/v1/b/data-north/o/rows.csv?alt=media"
        for path, headers in product([download, "storage/v1/b/data-north/o", "wipe"], [{}, WRONG_PASSWORD]):
            assert refusal_of(f"http://127.0.0.1:{google.port}/{path}", headers) == 403
        guessed = {"Authorization": "AWS4-HMAC-SHA256 Credential=emulator/20270101/us-east-1/s3/aws4_request"}
        for path, headers in [
            ("data-south/rows.csv", guessed),
            ("data-south/rows.csv", {}),
            ("moto-api/data.json", {}),
        ]:
            assert refusal_of(f"{variables['AWS_ENDPOINT_URL']}/{path}", headers) == 403
    assert events
    assert google.password not in str(events)
