"""What `invite` and `join` do outside Terraform: services, `--create-backend` and `--upload`."""

import pytest

from fedbucket.deployment.cloud.account_setup import AzureBucket, GoogleBucket, run_tool
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores import open_store
from tests.infra.clouds import GCP, INVITE, install_stand_ins
from tests.support.studies.parties import write_table

pytestmark = pytest.mark.lengthy

APPLY = f"{INVITE} --auto-approve"
STATE = GoogleBucket("some-project", "europe-west1", "cardio/", "terraform")
DATA = GoogleBucket("some-project", "europe-west1", "cardio/lyon", "data")


@pytest.mark.slow
def test_only_the_first_confirmed_apply_prepares_the_project(cloud):
    cloud.run("parent", INVITE)
    cloud.run("parent", f"{INVITE} --apply", status=1)
    assert cloud.calls == []
    printed = cloud.run("parent", APPLY)
    cloud.run("parent", APPLY)
    services, agent = cloud.calls
    assert "services enable" in services
    assert "identity create" in agent
    assert services in printed


def test_a_root_for_review_warns_of_its_local_state(cloud):
    assert "state is only in cloud/" in cloud.run("parent", INVITE)


def test_a_pipeline_without_permission_to_enable_services_still_applies(cloud, monkeypatch):
    monkeypatch.setenv("FAILS", "services enable")
    assert "could not be prepared" in cloud.run("parent", APPLY)


def test_the_backend_is_private_and_versioned_and_found_again(cloud, monkeypatch):
    backend = cloud.terraform_root().folder / "backend.tf"
    cloud.run("parent", f"{APPLY} --create-backend")
    backend.unlink()
    monkeypatch.setenv("EXISTING", STATE.name)
    cloud.run("parent", f"{APPLY} --create-backend")
    (creation,) = [call for call in cloud.calls if "buckets create" in call]
    assert "--public-access-prevention" in creation
    assert any(call.endswith("--versioning") for call in cloud.calls)
    assert '"some-project-fedbucket-terraform-0a33d31c"' in backend.read_text(), "later versions must find this bucket"


def test_a_new_subscription_registers_storage_before_any_listing(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", install_stand_ins(tmp_path))
    bucket = AzureBucket("subscription", "westeurope", "cardio/", "terraform")
    commands = bucket.list_commands()
    assert commands[0].startswith("az provider register")
    assert "provider register" not in (tmp_path / "calls").read_text(), "nothing changes before the user confirms"
    for command in commands:
        run_tool(command)
    monkeypatch.setenv("EXISTING", bucket.name)
    assert not any("account create" in command for command in bucket.list_commands())


@pytest.mark.parametrize(
    ("name", "text", "status"), [("backend.tf", 'terraform { backend "s3" {} }', 0), ("terraform.tfstate", "{}", 1)]
)
def test_an_existing_state_stays_where_it_is(cloud, name, text, status):
    cloud.run("parent", INVITE)
    path = cloud.terraform_root().folder / name
    path.write_text(text)
    cloud.run("parent", f"{APPLY} --create-backend", status)
    assert path.read_text() == text
    assert not any("buckets" in call for call in cloud.calls)


def test_a_table_is_uploaded_only_on_request_and_to_an_own_bucket(cloud, monkeypatch):
    make_bucket(DATA.url)
    cloud.run("parent", APPLY)
    join = f"join {cloud.invitation} --id lyon --budget 10 {GCP} --data rows.csv"
    assert "--upload" in cloud.run("lyon", f"{join} --auto-approve", status=1)
    calls = cloud.calls
    assert "add --apply" in cloud.run("lyon", f"{join} --upload --create-backend")
    assert cloud.calls == calls
    assert cloud.terraform_root("lyon").read_variables()["data_bucket"] == DATA.name
    question, _ = cloud.run("lyon", f"{join} --upload --apply", status=1).split("Continue?")
    assert "Viewer" in question
    (cloud.root / "lyon/other.csv").write_text("name\nAda\n")
    cloud.deploy_lyon("--data other.csv --upload", status=1)
    monkeypatch.setenv("FAILS", "buckets create")  # another project has the name
    assert "failed" in cloud.deploy_lyon("--data rows.csv --upload", status=1)
    assert list(open_store(DATA.url).list("")) == []


@pytest.mark.slow
def test_a_changed_table_gets_a_new_object_and_keeps_its_ledger(cloud):
    make_bucket(DATA.url)
    cloud.run("parent", APPLY)
    table = cloud.root / "lyon/Séjours 2026.csv"
    for rows in (150, 150, 200):
        write_table(table, "lyon", rows)
        printed = cloud.deploy_lyon(f"--data '{table.name}' --upload")
        key = read_client(cloud.root / "lyon/client.toml").data.removeprefix(f"{DATA.url}/")
        assert open_store(DATA.url).read(key) == table.read_bytes()
    assert "Kept the privacy ledger" in printed
    assert len(list(open_store(DATA.url).list(""))) == 2
    assert cloud.terraform_root("lyon").read_variables()["data_bucket"] == DATA.name


@pytest.mark.slow
def test_commands_find_the_bucket_only_in_the_coordinators_folder(cloud):
    cloud.run("parent", APPLY)
    cloud.deploy_lyon()
    cloud.run("parent", f"admit {cloud.card('lyon')} --auto-approve")
    for command in ("start ../parent/federation.toml --purpose Try --yes", "studies", "status", "stop --yes"):
        assert "cardio.readmission" in cloud.run("parent", command)
        assert "Missing" in cloud.run("lyon", command, status=2)


def test_a_file_with_a_ledger_is_not_uploaded(cloud):
    make_bucket(DATA.url)
    cloud.run("parent", APPLY)
    cloud.join("ward")
    assert "second budget" in cloud.deploy_lyon("--data ../ward/rows.csv --upload", status=1)
    assert list(open_store(DATA.url).list("")) == []
    assert "Opened the privacy ledger" in cloud.deploy_lyon("--data ../ward/rows.csv --upload --new-ledger")


def test_an_uploaded_file_gets_no_second_ledger(cloud, monkeypatch):
    make_bucket(DATA.url)
    cloud.run("parent", APPLY)
    monkeypatch.setenv("FAILS", "apply")
    cloud.deploy_lyon("--data rows.csv --upload", status=1)
    monkeypatch.delenv("FAILS")
    cloud.deploy_lyon("")  # the command that opens the ledger sees only the URL
    write_table(cloud.root / "copy/rows.csv", "lyon")
    assert "second budget" in cloud.join("copy", status=1)
    write_table(cloud.root / "lyon/rows.csv", "lyon", rows=200)
    assert "second budget" in cloud.join("grown", "--data ../lyon/rows.csv", status=1)


@pytest.mark.slow
def test_a_member_cannot_refresh_its_upload_with_the_file_of_another_ledger(cloud):
    make_bucket(DATA.url)
    cloud.run("parent", APPLY)
    cloud.join("ward")
    cloud.deploy_lyon("--data rows.csv --upload")
    (cloud.root / "lyon/rows.csv").write_bytes((cloud.root / "ward/rows.csv").read_bytes())
    for table in ("../ward/rows.csv", "rows.csv"):
        assert "second budget" in cloud.deploy_lyon(f"--data {table} --upload", status=1)
    assert len(list(open_store(DATA.url).list(""))) == 1
    assert "Kept the privacy ledger" in cloud.deploy_lyon("--data rows.csv --upload --new-ledger")
