"""The consortium example on MinIO, where each party has only the policy that `fedbucket admit` wrote for it."""

import csv
import os
import shutil

import boto3
import pytest
from botocore.exceptions import ClientError

from examples import consortium
from fedbucket.protocol import keys
from fedbucket.protocol.records import Finished
from tests.support.servers.minio import running_minio


def connect(variables):
    session = boto3.Session(variables["AWS_ACCESS_KEY_ID"], variables["AWS_SECRET_ACCESS_KEY"], region_name="us-east-1")
    return session.client("s3", endpoint_url=variables["AWS_ENDPOINT_URL"])


def read_finished(s3, study):
    response = s3.get_object(Bucket="shared", Key=str(keys.Finished(study)))
    return Finished.from_bytes(response["Body"].read(), study)


def test_edits_are_found_while_a_client_removes_a_temporary_folder(tmp_path, monkeypatch):
    temporary = tmp_path / "lyon/.state/staging"
    temporary.mkdir(parents=True)
    settings = tmp_path / "lyon/client.toml"
    settings.write_text('id = "lyon"')
    scandir = os.scandir

    def remove_and_scan(folder):
        if str(folder) == str(temporary):
            temporary.rmdir()
        return scandir(folder)

    monkeypatch.setattr(os, "scandir", remove_and_scan)
    parties = consortium.Parties(tmp_path, administrator={})
    parties.run("lyon", "--version")
    assert not temporary.exists()
    assert parties.edited == {settings}


@pytest.mark.skipif(not (shutil.which("minio") and shutil.which("mc")), reason="MinIO is not installed: `make tools`")
@pytest.mark.slow
def test_five_studies_run_with_the_generated_policies(tmp_path):
    (tmp_path / "minio").mkdir()
    with running_minio(tmp_path / "minio") as minio:
        minio.mc("mb", "--with-versioning", "store/shared")
        parties = consortium.run_studies(tmp_path / "parties", "s3://shared", minio.environment(), minio.add_user)
        lyon = connect(parties.environments["lyon"])
        first = read_finished(lyon, consortium.FIRST)
        second = read_finished(lyon, consortium.SECOND)
        with pytest.raises(ClientError, match="AccessDenied"):
            lyon.get_object(Bucket="shared", Key=str(keys.Decision(consortium.FIRST, "basel")))
    assert first.round == 10  # 2 fitting rounds, 2 level rounds, and 6 that prepare and evaluate the fit
    assert second.reason == "stopped"
    # The coordinator runs `new`, `invite`, `admit`, `parent run` and `start`. Each of the three hospitals runs `join`,
    # `client run` and `approve`.
    assert parties.commands["first study"].total() == 14
    assert parties.commands["second study"] == {"start": 1, "approve": 4}  # a fourth hospital has joined
    assert parties.edited == set()  # no file had to be edited by hand
    assert parties.commands["a second table"] == {"offer": 3, "new": 1, "start": 1}
    with (tmp_path / "parties/parent/runs" / consortium.BIRTHS / "eligible.csv").open() as eligible:
        births = next(csv.DictReader(eligible))
    assert float(births["rows"]) == pytest.approx(3 * 150, abs=90)  # three hospitals' rows, with noise
    with (tmp_path / "parties/parent/validation/validation-by-site.csv").open() as by_site:
        count_lines = [line for line in csv.DictReader(by_site) if line["figure"] == "rows"]
        counts = {line["site"]: float(line["value"]) for line in count_lines}
    assert counts == pytest.approx(dict.fromkeys((*consortium.HOSPITALS, consortium.NEWCOMER), 600), abs=90)
    with (tmp_path / "parties/lyon/risks.csv").open(encoding="utf-8-sig") as risks:
        predicted = [row["prediction"] for row in csv.DictReader(risks)]
    with (tmp_path / "parties/lyon/admissions.csv").open() as admissions:
        observed = [row["readmitted"] for row in csv.DictReader(admissions)]
    num_correct = sum(label == outcome for label, outcome in zip(predicted, observed, strict=True))
    assert num_correct > 0.65 * len(observed)
