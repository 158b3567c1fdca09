"""Stores that ignore conditional writes, and the doctor's checks of a client's data and masking key."""

import json

import numpy as np
import pytest
from click.testing import CliRunner

from fedbucket.client.masking.private_key import new_key
from fedbucket.protocol import keys
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.weights import layout
from fedbucket.ui.cli import main
from tests.support.settings import PRIVATE, federation_settings
from tests.support.stores.front import bucket_behind_proxy

FEDERATION = """name = "study"
rounds = 1
round = { quorum = 1, deadline = "1h" }
train = { learning_rate = 0.1 }
privacy = { mechanism = "none" }
client = [{ id = "alder", examples = 10 }]
"""
BUDGET = '[budget]\nunit = "example"\nadjacency = "add-or-remove"\nepsilon = 4.0\ndelta = 1e-5\n'


def fedbucket(*arguments):
    return CliRunner().invoke(main, [str(argument) for argument in arguments])


def write_client(folder, data="rows.csv", state=None, more=""):
    path = folder / "client.toml"
    path.write_text(f'id = "alder"\ndata = "{data}"\nstate = "{state or (folder / "state").as_uri()}"\n{more}')
    return path


def run_check(settings, check):
    """Return the doctor's result for one check. Its "sound" is True (passed), False (failed) or None (unchecked)."""
    result = fedbucket("doctor", settings, "--here", "--json")
    (verdict,) = [entry for entry in json.loads(result.stdout) if entry["check"].startswith(check)]
    if verdict["sound"] is False:
        assert result.exit_code == 1
    return verdict


@pytest.mark.lengthy
@pytest.mark.parametrize("ignored_on", [(), ("PUT", "POST"), ("POST",)], ids=["never", "always", "multipart"])
def test_store_that_overwrites_is_refused(ignored_on, tmp_path):
    """S3 refuses an overwrite through If-None-Match: on a PUT, or on the POST that ends a multipart upload."""

    def drop_condition(request):
        if request.method in ignored_on:
            request.headers.pop("if-none-match", None)

    (tmp_path / "federation.toml").write_text(FEDERATION)
    (tmp_path / "init.safetensors").write_bytes(layout.dump({"w": np.zeros(2, np.float32)}, {}))
    with bucket_behind_proxy("s3") as proxy:
        proxy.rule = drop_condition
        client = write_client(tmp_path, state=f"{proxy.url}/state", more=BUDGET)
        start = ("start", tmp_path / "federation.toml", "--parent", proxy.url, "--init", tmp_path / "init.safetensors")
        for result in (fedbucket(*start), fedbucket("privacy", "open", client)):
            if ignored_on:
                assert result.exit_code == 1
                assert "If-None-Match" in result.stderr
            else:
                assert result.exit_code == 0
                assert "If-None-Match" not in result.stderr
        stored_keys = [info.key for info in open_store(proxy.url).list("")]
        assert not any("probe-" in key for key in stored_keys)  # the check has removed its test objects
        verdict = run_check(client, "conditional writes")
        if ignored_on:
            assert stored_keys == []
            assert verdict["sound"] is False
        else:
            assert stored_keys
            assert verdict["sound"] is True


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("cloud", ["gcs", "azure"])
def test_the_other_clouds_pass_the_probe(cloud):
    with bucket_behind_proxy(cloud) as proxy:
        assert open_store(proxy.url).refuses_overwrite(keys.probe("", "test"))


@pytest.mark.parametrize(
    ("data", "sound"),
    [("rows.csv", True), ("folder", True), ("missing.csv", False), ("empty.csv", False), ("ward 7", None)],
)
def test_doctor_reads_data_relative_to_the_settings(data, sound, tmp_path):
    """A value that does not look like a path, such as "ward 7", stays unchecked."""
    (tmp_path / "folder").mkdir()
    for name, text in {"rows.csv": "secret\n", "folder/a.png": "x", "empty.csv": ""}.items():
        (tmp_path / name).write_text(text)
    verdict = run_check(write_client(tmp_path, data), "training data")
    assert verdict["sound"] is sound
    assert "secret" not in str(verdict)


@pytest.mark.lengthy
def test_the_doctor_reads_training_data_in_a_bucket(tmp_path):
    with bucket_behind_proxy("s3") as proxy:
        open_store(proxy.url).create("2024/rows.csv", b"age\n")
        for name, sound in {"2024/rows.csv": True, "2024": True, "2024/": True, "2025/rows.csv": False}.items():
            assert run_check(write_client(tmp_path, f"{proxy.url}/{name}"), "training data")["sound"] is sound
        # Deny the ranged read of the file's content, and allow every other request.
        proxy.rule = lambda request: (403, "AccessDenied") if "range" in request.headers else None
        assert run_check(write_client(tmp_path, f"{proxy.url}/2024/rows.csv"), "training data")["sound"] is False


@pytest.mark.parametrize(
    ("key", "started", "sound"),
    [
        ("alder.key", True, True),
        ("env:OWN_KEY", True, True),
        ("birch.key", True, False),
        ("missing.key", True, False),
        (None, True, False),
        ("alder.key", False, None),  # before the start, there is no roster to compare with
        ("missing.key", False, False),
    ],
)
def test_the_doctor_compares_the_masking_key_with_the_roster(key, started, sound, tmp_path, monkeypatch):
    pairs = {name: new_key() for name in ("alder", "birch", "cedar")}
    for name, (private, _) in pairs.items():
        (tmp_path / f"{name}.key").write_text(private)
    monkeypatch.setenv("OWN_KEY", pairs["alder"][0])
    roster = [{"id": name, "examples": 10, "key": public} for name, (_, public) in pairs.items()]
    settings = federation_settings(
        quorum=3,
        client=roster,
        strategy={"name": "fedavg", "weights": "uniform"},
        privacy=PRIVATE,
        secure_aggregation={},
    )
    parent = (tmp_path / "parent").as_uri()
    if started:
        open_store(parent).create(str(keys.Settings("orchard")), settings.to_bytes())
    agreement = f'[[agreement]]\nfederation = "orchard"\ntask = "task.py"\nparent = "{parent}"\n'
    if key:
        agreement += f'key = "{key}"'
    verdict = run_check(write_client(tmp_path, more=agreement), "masking key")
    assert verdict["sound"] is sound
    for private, _ in pairs.values():
        _key_type, secret = private.strip().split(":")
        assert secret not in str(verdict)
