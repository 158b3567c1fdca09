"""Whole studies, as a user of a laptop runs them."""

import os
import re
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import urljoin
from zipfile import is_zipfile

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.protocol import system
from fedbucket.scratch import scratch_root
from tests.platforms.commands import SITES, finish, run, started, write_table

pytestmark = pytest.mark.slow

SERVE_S3 = """
from moto.server import create_backend_app
from werkzeug.serving import make_server
server = make_server("127.0.0.1", 0, create_backend_app("s3"), threaded=True)
print(server.port, flush=True)
server.serve_forever()
"""


def test_private_table_study():
    write_table("all.csv", rows=6000)
    run("new study --from all.csv --sites 3 --target died")
    client = min(Path("study/clients").glob("*.toml"))
    run(f"check {client}")
    assert "ε" in run("run study/federation.toml --set rounds=6 --out runs/study")
    run("verify runs/study")
    run("report runs/study --out report.html")
    run("export runs/study --to docx --out paper.docx")
    Path("new.csv").write_text("age\n35\n90\n")
    run("predict runs/study new.csv --out risks.csv")

    assert pd.read_csv("risks.csv")["prediction"].tolist() == ["no", "yes"]
    assert "ε" in Path("report.html").read_text("utf-8")
    assert is_zipfile("paper.docx")
    for path in ("study/data", "runs/study/private", client.with_suffix(".key")):
        assert system.is_private(Path(path)), path
    assert list(scratch_root().iterdir()) == []


@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_notebook_study_finds_the_exact_odds_ratio():
    cells = [(0, 0)] * 80 + [(0, 1)] * 20 + [(1, 0)] * 50 + [(1, 1)] * 50
    frame = pd.DataFrame([(site, *cell) for site in SITES for cell in cells], columns=["site", "smokes", "died"])
    study = fedbucket.new(frame, site="site", target="died", model="glm", privacy=False)
    ratios = study.run().result.estimates.frame()["ratio"]
    assert np.isclose(ratios, 4, rtol=1e-3).sum() == 1, ratios


def test_private_pytorch_study():
    run("new study --epsilon 4")
    assert "ε" in run("run study/federation.toml --set rounds=2 --out runs/study")
    run("verify runs/study")
    weights = fedbucket.open("runs/study").model().state_dict().values()
    assert all(tensor.isfinite().all() for tensor in weights)


@pytest.fixture
def s3(monkeypatch):
    """A client of an S3 server on loopback."""
    import boto3

    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([sys.executable, "-c", SERVE_S3], **streams) as server:
        try:
            monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{int(server.stdout.readline())}")
            with closing(boto3.Session().client("s3")) as client:
                yield client
        finally:
            server.kill()


def test_consortium_with_its_state_in_buckets(s3):
    parent = "--parent s3://shared"
    s3.create_bucket(Bucket="shared")
    write_table("pilot.csv")
    run("new study --from pilot.csv --target died")
    run(f"invite study/federation.toml {parent} --name cardio")
    for site in SITES:
        Path(site).mkdir()
        write_table(f"{site}/rows.csv")
        stores = ""
        for name in ("state", "approvals", "masking-keys"):
            s3.create_bucket(Bucket=f"{site}-{name}")
            stores += f" --{name} s3://{site}-{name}"
        run(f"join ../cardio.invitation.json --id {site} --data rows.csv --budget 10 {stores}", cwd=site)
    cards = " ".join(f"{site}/{site}.card.json" for site in SITES)
    fingerprint = re.search(r"fingerprint: (\S+)", run(f"admit {cards} {parent}"))[1]
    run(
        f"start study/federation.toml {parent} --purpose Trial --statistics --counts --name study"
    )  # the shortest study
    study = "cardio.study"
    for site in SITES:
        run(f"approve client.toml --yes --fingerprint {fingerprint}", cwd=site)

    with ExitStack() as stack:
        parties = [stack.enter_context(started(f"parent run {parent} --every 1 --until {study}"))]
        for site in SITES:
            parties.append(stack.enter_context(started(f"client run client.toml --every 1 --until {study}", cwd=site)))
        with ThreadPoolExecutor(len(parties)) as readers:  # a full pipe would block its party
            list(readers.map(finish, parties))
    assert study in run("privacy ledger lyon/client.toml")

    with started("console lyon/client.toml --no-browser --port 0") as console:
        link = re.search(r"http://\S+", console.stdout.readline())
        browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
        with browser.open(link[0], timeout=120) as overview:
            study_path = re.search(r'href="([^"]*/studies/[^"]*study)"', overview.read().decode())[1]
        with browser.open(urljoin(link[0], study_path), timeout=120) as page:
            assert "ε" in page.read().decode()


@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_rehearsal_of_a_module():
    import torch

    rows = (torch.eye(3).repeat(100, 1), torch.arange(3).repeat(100))
    run = fedbucket.simulate(
        torch.nn.Linear(3, 3), rows, sites=3, test=rows, rounds=5, learning_rate=0.3, baselines=False
    )
    assert run.summary["metrics"]["federated"]["accuracy"] == 1
    assert list(scratch_root().iterdir()) == []
