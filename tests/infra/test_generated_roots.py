"""`invite`, `join` and `admit` with --cloud: on emulated buckets, with a stand-in for Terraform's apply.

A root is the Terraform root module that these commands generate in a party's folder `cloud`.
`parties.run(folder, command, status)` runs a command in a party's folder, and asserts its exit status.

A member's *card* is the file that it sends to be admitted. Cards and invitations contain a *Terraform card*, in the
field `cloud`, which describes the sender's cloud identity and buckets.
"""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from zipfile import ZipFile

import pytest

import emulation
from fedbucket.client.consortium.tasks import list_approvable_files
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.deployment.cloud.account_setup import AzureBucket
from fedbucket.deployment.cloud.azure_pip import AZURE_PIP_OPTIONS
from fedbucket.deployment.cloud.machine_identities import make_machine_card
from fedbucket.deployment.cloud.prerequisites import require_scheduler
from fedbucket.deployment.cloud.terraform_cards import check_client_card
from fedbucket.deployment.cloud.terraform_root import Root
from fedbucket.deployment.runtime.client_side import side
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol.consortium.invitations import read_card, read_invitation
from fedbucket.protocol.consortium.records import read_members
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores import open_store
from tests.infra import terraform_stand_in
from tests.infra.clouds import install_stand_ins
from tests.infra.deploy_guide import blocks_under
from tests.infra.terraform import INFRA, blocks, text_of
from tests.support.studies.parties import Parties, write_table

pytestmark = [
    pytest.mark.lengthy,
    pytest.mark.skipif(emulation.find_azurite() is None, reason="Azurite is not installed: make azurite"),
]

TERRAFORM = shutil.which("terraform")
GCP = "--cloud gcp --project some-project --region europe-west1"
AZURE = "--cloud azure --subscription 00000000-0000-4000-8000-000000000000 --region swedencentral"
LIBRARIES = "--libraries ../../libraries"
REGISTRY = (
    f"/subscriptions/{terraform_stand_in.UUID}/resourceGroups/g/providers/Microsoft.ContainerRegistry/registries/genoa"
)
AZURE_JOB = f"--job genoa.azurecr.io/client:1 --registry {REGISTRY}"
BUCKETS = {"lyon": "gs://lyon", "genoa": f"az://{emulation.ACCOUNT}/genoa"}


def join(parties, client, options, status=0, folder=None):
    data = f"--id {client} --data {BUCKETS[client]}-data/rows.csv --budget 10"
    return parties.run(folder or client, f"join {parties.invitation} {data} {options}", status)


def variables(parties, party):
    return Root(parties.root / party / "cloud").read_variables()


@pytest.fixture(scope="module")
def parties(tmp_path_factory):
    """The parent and lyon in Google Cloud, and genoa in Azure. Only lyon runs `terraform apply` by hand."""
    folder = tmp_path_factory.mktemp("clouds")
    (folder / "libraries").mkdir()
    (folder / "libraries" / "numpy.py").touch()
    with emulation.gcs() as google, emulation.azure() as azure, pytest.MonkeyPatch.context() as patch:
        stand_ins = {"PATH": install_stand_ins(folder), "STAND_IN_ACCOUNT": emulation.ACCOUNT}
        for name, value in {**google, **azure, **stand_ins}.items():
            patch.setenv(name, value)
        make_bucket("gs://parent")
        for client, bucket in BUCKETS.items():
            for purpose in ("data", "state", "inbox", "approvals", "masking-keys"):
                make_bucket(f"{bucket}-{purpose}")
            write_table(folder / "rows.csv", client)
            open_store(f"{bucket}-data").create("rows.csv", (folder / "rows.csv").read_bytes())
        parties = Parties(folder / "parties")
        parties.run("parent", f"invite federation.toml --name cardio {GCP} --auto-approve")
        printed = join(
            parties, "lyon", f"{GCP} --approver group:dpo@lyon.example --examples 140 --job a.example/client"
        )
        suggestion = re.search(r"fedbucket (?P<command>join \S+ --client \S+ --finish)", printed)
        finish_command = suggestion["command"]
        assert "is not applied yet" in parties.run("lyon", finish_command, status=1)
        assert not list(open_store("gs://lyon-state").list(""))
        Root(parties.root / "lyon/cloud").apply(auto_approve=True)
        assert "ignores --require-dp" in parties.run("lyon", f"{finish_command} --require-dp")
        libraries = f"--libraries {folder / 'libraries'}"
        assert "will reply" in join(parties, "genoa", f"{AZURE} {libraries} {AZURE_JOB} --auto-approve")
        parties.run("parent", f"admit {parties.card('lyon')} {parties.card('genoa')} --auto-approve")
        parties.run("genoa", f"join ../parent/genoa.reply.json {libraries} --auto-approve")
        parties.run("azure-parent", f"invite --name renal {AZURE} {LIBRARIES}")
        yield parties


def test_members_have_ledgers_and_inboxes(parties):
    members = read_members(open_store("gs://parent"), "cardio").members
    assert {member.id: member.inbox for member in members} == {
        client: f"{url}-inbox" for client, url in BUCKETS.items()
    }
    assert members[1].examples == 140  # lyon joined with --examples 140
    for client in BUCKETS:
        settings = read_client(parties.root / client / "client.toml")
        assert settings.membership_of("cardio").relayed
        assert Ledger(open_store(settings.state), settings.dataset).chain().genesis.unit == "example"
        assert Root(parties.root / "parent/cloud").read_card(client) == check_client_card(
            read_card(parties.card(client))
        )


def test_cross_cloud_member_gets_and_keeps_a_reply(parties):
    assert [path.name for path in parties.root.glob("parent/*.reply.json")] == ["genoa.reply.json"]
    before = variables(parties, "genoa")
    parties.run("genoa", f"join {parties.invitation} --libraries ../../libraries")
    assert Root(parties.root / "genoa/cloud").read_card("cardio")["access"]["provider"] == terraform_stand_in.PROVIDER
    assert variables(parties, "genoa") == before
    assert "is the reply to genoa" in parties.run("lyon", "join ../parent/genoa.reply.json", status=1)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("party", ["parent", "azure-parent", "lyon", "genoa"])
def test_a_root_is_complete_and_sets_only_declared_variables(parties, party):
    root = parties.root / party / "cloud"
    values = variables(parties, party)
    declared = blocks(root, "variable")
    required = {name for name, variable in declared.items() if "default" not in variable}
    assert required <= values.keys() <= declared.keys()
    assert (root / values["package"]).is_file()
    for folder in (root, *root.glob("modules/*")):
        for call in blocks(folder, "module").values():
            assert (folder / text_of(call["source"]) / "main.tf").resolve().is_relative_to(root)
            assert (folder / text_of(call["source"]) / "main.tf").is_file()


def test_new_task_changes_only_the_package(parties, tmp_path):
    before = variables(parties, "lyon")
    sources = [b"# version 1\n", b"# version 2\n"]
    for source in sources:
        (tmp_path / "main.py").write_bytes(source)
        parties.run("lyon", f"join {parties.invitation} --task {tmp_path / 'main.py'} --examples 140 --auto-approve")
    with ZipFile(parties.root / "lyon/cloud/dist/gcp-client.zip") as package:
        package.extractall(tmp_path / "function")
    approvable = list_approvable_files(tmp_path / "function")
    for source in sources:
        assert sha256(source) in approvable
    assert "torch==" in (tmp_path / "function/requirements.txt").read_text()
    assert variables(parties, "lyon") == before


@pytest.mark.parametrize(
    ("folder", "options", "status", "named"),
    [
        ("lyon", "--region us-east1", 1, "would replace its storage"),
        ("lyon", "--cloud azure", 1, "serves one consortium"),
        ("lyon", "--budget 20", 1, "budget.epsilon"),
        ("lyon", "--approver allUsers", 1, "user:EMAIL"),
        ("lyon", "--operator 22222222-2222-4222-8222-222222222222", 1, "only to Azure"),
        ("lyon", "--job client", 1, "an image with its registry"),
        ("lyon", "--state elsewhere", 2, "Terraform creates the buckets"),
        ("lyon", "--finish --alert a@b.example", 2, "changes no deployment"),
        ("new", "--cloud gcp --region europe-west1", 1, "--project"),
        ("new", f"{GCP} --data rows.csv", 1, "gs://BUCKET/NAME"),
        ("new", f"{GCP} --region europe-north1", 1, "Cloud Scheduler"),
        ("new", f"{GCP} --timer-region Belgium", 1, "--timer-region"),
        ("new", f"{AZURE} --timer-region europe-west1", 1, "only to Google Cloud"),
        ("new", "--finish", 2, "no Terraform root"),
    ],
)
def test_a_wrong_option_changes_nothing(parties, folder, options, status, named):
    before = parties.files()
    assert named in join(parties, "lyon", options, status, folder)
    assert parties.files() == before


def test_a_job_and_its_further_settings_survive_the_next_join(parties):
    image = "europe-west1-docker.pkg.dev/some-project/images/client"
    root = Root(parties.root / "job/cloud")
    join(parties, "lyon", f"{GCP} --job {image}:1", folder="job")
    root.write(root.read_record("client"), root.read_variables() | {"job": {"image": f"{image}:1", "gpu": True}})
    join(parties, "lyon", "", folder="job")
    assert variables(parties, "job")["job"] == {"image": f"{image}:1", "gpu": True}
    join(parties, "lyon", f"--job {image}:2", folder="job")
    assert variables(parties, "job")["job"] == {"image": f"{image}:2", "gpu": True}
    join(parties, "lyon", "--job ''", folder="job")
    assert variables(parties, "job")["job"] is None


def test_the_printed_finish_command_keeps_its_options(parties):
    options = "--coordinator 'St Mary' --out sent.json"
    assert f"{options} --finish" in parties.run("unapplied-parent", f"invite --name renal {GCP} {options}")
    options = "--new-ledger --out own.json"
    assert f"{options} --finish" in join(parties, "lyon", f"{GCP} {options}", folder="unapplied-member")


def read_packaged_requirements(parties, folder, cloud="gcp"):
    with ZipFile(parties.root / folder / f"cloud/dist/{cloud}-client.zip") as package:
        return package.read("requirements.txt").decode()


def test_conflicting_requirements_change_nothing(parties, tmp_path):
    (tmp_path / "task.py").write_text("import torch\n")
    (tmp_path / "requirements.txt").write_text("numpy<2\n")
    join(parties, "lyon", GCP, folder="conflict")
    before = read_packaged_requirements(parties, "conflict")
    assert "requires numpy<2" in join(parties, "lyon", f"--task {tmp_path} --auto-approve", status=1, folder="conflict")
    assert read_packaged_requirements(parties, "conflict") == before
    join(parties, "lyon", "", folder="conflict")


def test_encoder_libraries_stay_pinned_across_joins(parties, tmp_path):
    join(parties, "lyon", GCP, folder="encoders")
    assert "transformers" not in read_packaged_requirements(parties, "encoders")
    (tmp_path / "more.txt").write_text("einops\n")
    for options in ("--encoders", f"--requirements {tmp_path / 'more.txt'}", ""):
        join(parties, "lyon", options, folder="encoders")
        pinned = re.findall(r"(?m)^([\w-]+)==", read_packaged_requirements(parties, "encoders"))
        assert {"torch", "transformers", "tokenizers", "huggingface-hub", "pillow"} <= set(pinned)


def test_encoder_must_be_in_the_data_bucket(parties):
    assert "gs://lyon-data" in join(
        parties, "lyon", f"{GCP} --encoder gs://elsewhere/models", status=1, folder="own-encoder"
    )
    join(parties, "lyon", f"{GCP} --encoder gs://lyon-data/models", folder="own-encoder")
    assert read_client(parties.root / "own-encoder/cloud/client.toml").encoder == "gs://lyon-data/models"
    assert "transformers==" in read_packaged_requirements(parties, "own-encoder")


def test_oversized_azure_package_needs_a_job(parties, tmp_path, monkeypatch):
    for name in ("torch", "transformers", "PIL"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "library.so").write_bytes(bytes(4 * 10**6))
    monkeypatch.setattr("fedbucket.deployment.cloud.packaging.MAX_UNPACKED_BYTES", 10 * 10**6)
    options = f"{AZURE} --libraries {tmp_path} --encoders"
    printed = join(parties, "genoa", f"{options} --auto-approve", status=1, folder="large")
    assert "room for 10 MB" in printed
    assert "--job" in printed
    assert not list((parties.root / "large/cloud").rglob("*.*")), "a refused join must leave no files to apply"
    join(parties, "genoa", f"{options} {AZURE_JOB}", folder="large")
    assert "torch" not in read_packaged_requirements(parties, "large", "azure")
    assert "transformers" in (parties.root / "large/cloud/requirements.txt").read_text(), "the job's image needs it"


def test_a_region_can_be_corrected_until_storage_exists(parties):
    parties.run("typo", f"invite --name renal {GCP}")
    parties.run("typo", "invite --name renal --region europe-west4 --project other-project")
    assert [variables(parties, "typo")[name] for name in ("region", "project_id")] == ["europe-west4", "other-project"]
    # An apply that failed halfway has no outputs, but its state shows whether it has created a bucket.
    # The mode "data" marks a bucket that Terraform only reads, and "managed" one that it has created.
    for mode, region, status in (("data", "us-east1", 0), ("managed", "us-east2", 1)):
        state = {"resources": [{"mode": mode, "type": "google_storage_bucket"}]}
        (parties.root / "typo/cloud/terraform.tfstate").write_text(json.dumps(state))
        parties.run("typo", f"invite --name renal --region {region}", status)
    assert variables(parties, "typo")["region"] == "us-east1"


def test_the_timers_region_is_asked_for_once_and_kept(parties):
    invite = f"invite --name renal {GCP} --region europe-north1"
    assert "--timer-region" in parties.run("finland", invite, status=1)
    parties.run("finland", f"{invite} --timer-region europe-west3")
    parties.run("finland", invite)
    assert variables(parties, "finland")["timer_region"] == "europe-west3"


@pytest.mark.parametrize(("version", "status"), [("2.86.0", 1), ("2.9.1", 1), ("unknown", 1), ("2.100.0", 0)])
def test_nothing_is_applied_with_an_old_azure_cli(parties, monkeypatch, version, status):
    monkeypatch.setenv("AZ_VERSION", version)
    party = f"cli-{version.replace('.', '-')}"
    make_bucket(f"az://{emulation.ACCOUNT}/{party}")
    printed = parties.run(party, f"invite --name renal {AZURE} {LIBRARIES} --auto-approve", status)
    is_applied = (parties.root / party / "cloud/stand-in.state").exists()
    if status == 0:
        assert "2.87 or later" not in printed
        assert is_applied
    else:
        assert "2.87 or later" in printed
        assert not is_applied


def test_the_guide_ends_with_a_report(parties, tmp_path, monkeypatch):
    monkeypatch.setattr(AzureBucket, "name", emulation.ACCOUNT)  # the emulator has one storage account
    make_bucket("gs://office")  # the stand-in names buckets after the parties' folders
    for name in ("data", "clinic-b-state", "clinic-b-inbox", "clinic-b-approvals", "clinic-b-masking-keys"):
        make_bucket(f"az://{emulation.ACCOUNT}/{name}")
    guide = Parties(tmp_path)
    write_table(tmp_path / "office/pilot.csv", "pilot")
    write_table(tmp_path / "clinic-b/rows.csv", "clinic-b")
    lines = [line for step in range(1, 6) for block in blocks_under(f"{step}[.]") for line in block]
    for line in lines:
        if not line.startswith("fedbucket "):
            continue
        _, name, arguments = line.split(" ", 2)
        arguments = arguments.replace("--apply", "--auto-approve").replace("SUBSCRIPTION_ID", terraform_stand_in.UUID)
        if name == "join":
            arguments = f"../office/{arguments} --libraries {parties.root.parent / 'libraries'}"
        elif name == "admit":
            arguments = f"../clinic-b/{arguments}"
        elif name == "approve":
            arguments += f" --yes --fingerprint {read_members(open_store('gs://office'), 'cardio').fingerprint}"
        elif name == "start":
            arguments += " --set rounds=3"
        guide.run("clinic-b" if name in ("join", "approve") else "office", f"{name} {arguments}")

        # No cloud functions run here, so do their work after the commands that need it.
        for _ in range({"admit": 1, "start": 1, "approve": 12}.get(name, 0)):
            settings = {"FEDBUCKET_CLIENT": (tmp_path / "clinic-b/client.toml").read_text()}
            side(settings, tmp_path / "clinic-b", tmp_path / "copies").sweep("timer")
            guide.run("office", "parent run --once")
    assert "finished" in guide.run("office", "status")
    assert (tmp_path / "office/report.html").exists()


def test_operators_are_kept_across_commands(parties):
    first, second = (f"{digit * 8}-0000-4000-8000-000000000000" for digit in "ab")
    parties.run("operators", f"invite --name renal {AZURE} {LIBRARIES} --operator {first}")
    parties.run("operators", f"invite --name renal {LIBRARIES} --operator {second.upper()}")
    assert variables(parties, "operators")["operators"] == [first, second]
    assert variables(parties, "genoa")["operators"] == [terraform_stand_in.UUID]  # from the output of its apply


def test_a_cancelled_apply_fails_and_writes_no_card(parties):
    # The stand-in cancels every apply that is not auto-approved.
    assert "failed or was cancelled" in join(parties, "lyon", f"{GCP} --apply", status=1, folder="cancelled")
    assert not parties.card("lyon", "cancelled").exists()


def test_existing_terraform_files_are_not_overwritten(parties):
    # A user may add backend.tf to a root. A main.tf indicates another configuration, so the folder is refused.
    for name, status in (("backend.tf", 0), ("main.tf", 1)):
        root = parties.root / name / "cloud"
        root.mkdir(parents=True)
        (root / name).write_text("# mine\n")
        parties.run(name, f"invite --name renal {GCP}", status)
        assert (root / name).read_text() == "# mine\n"


def test_self_hosted_settings_are_not_replaced(parties):
    parties.join("basel")
    assert "without its privacy ledger" in parties.run("basel", f"join {parties.invitation} {GCP}", status=1)


def test_an_invitation_without_a_terraform_card_is_refused(parties, tmp_path):
    plain = read_invitation(parties.invitation).model_copy(update={"cloud": None}).with_checksum()
    (tmp_path / "plain.json").write_bytes(plain.to_bytes())
    assert "no Terraform card" in parties.run("lyon", f"join {tmp_path / 'plain.json'}", status=1)


@pytest.mark.parametrize(
    "change",
    [
        {"federations": ["other"]},
        {"client": "genoa"},
        {"inbox": {"bucket": "gs://elsewhere"}},
        {"gcp": {"service_account": "allUsers", "unique_id": "1"}},
        {"gcp": None},
        {"machine": "user:it@lyon.example"},
    ],
)
def test_a_members_terraform_card_cannot_widen_its_grant(parties, change):
    card = read_card(parties.card("lyon"))
    with pytest.raises(SettingsError, match="the card of lyon"):
        check_client_card(card.model_copy(update={"cloud": card.cloud | change}))


def test_removing_a_member_deletes_its_terraform_card(parties):
    parties.run("parent", "admit --remove lyon")
    assert Root(parties.root / "parent/cloud").read_card("lyon") is None
    assert "is not applied yet" in parties.run("parent", "admit --finish", status=1)
    parties.run("parent", f"admit {parties.card('lyon')}")  # the other tests share `parties`, and need lyon


def test_doctor_checks_member_buckets_and_admission(parties):
    findings = json.loads(parties.run("genoa", "doctor client.toml --here --json", status=1))
    verdicts = {finding["check"]: finding["sound"] for finding in findings}
    bucket = BUCKETS["genoa"]
    assert verdicts["membership of cardio"] is True
    assert verdicts["listing of the studies of cardio by a partial name"] is True
    assert verdicts["a missing object of cardio is reported as missing"] is True
    assert verdicts[f"may delete from {bucket}-masking-keys/"] is True
    assert verdicts[f"final deletion in {bucket}-masking-keys"] is True
    assert verdicts[f"must not create in {bucket}-approvals/"] is False, "the emulator grants everything"


def test_azure_gets_the_libraries_that_the_script_installs():
    script = " ".join((INFRA.parent / "deploy/azure-libraries.sh").read_text().replace("\\\n", " ").split())
    assert " ".join(AZURE_PIP_OPTIONS) in script


_ACCOUNT = "/subscriptions/0/resourceGroups/data/providers/Microsoft.Storage/storageAccounts/data"
_IS_MEMBER = 'strcontains(output.settings, file("client.toml")) && strcontains(output.settings, "masking_keys = ")'
PLANS = {  # for each party: the data that the mocks lack, and the condition that the plan must meet
    "parent": ("", 'keys(output.cards) == ["genoa", "lyon", "vale"] && output.cards.lyon.access == null'),
    "azure-parent": ("", "length(azurerm_role_assignment.operators) == 1"),
    "lyon": (
        'override_data {\ntarget = data.google_storage_bucket.data[0]\nvalues = { location = "EUROPE-WEST1" }\n}',
        _IS_MEMBER,
    ),
    "genoa": (
        "override_data {\ntarget = data.azurerm_resources.named_data[0]\nvalues = { resources = [{ "
        f'id = "{_ACCOUNT}", name = "data", type = "x", resource_group_name = "data", location = "swedencentral", '
        "tags = {} }] }\n}",
        f'{_IS_MEMBER} && strcontains(output.settings, "[[identity]]")',
    ),
}


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.skipif(TERRAFORM is None, reason="needs terraform")
@pytest.mark.parametrize("party", ["parent", "azure-parent", "lyon", "genoa"])
def test_terraform_plans_a_generated_root_with_mock_providers(parties, party, tmp_path):
    """Providers come from the registry, or from FEDBUCKET_TF_PLUGINS as in infra/check.py."""
    root = Path(shutil.copytree(parties.root / party / "cloud", tmp_path / "cloud"))
    record = json.loads((root / "fedbucket.json").read_text())
    if party == "parent":
        Root(root).write_card("vale", make_machine_card("gs://parent", "vale", "user:it@vale.example"))
    example = INFRA / f"examples/{record['side']}-{record['cloud']}/tests/example.tftest.hcl"
    mocks = example.read_text().partition("\nvariables {")[0]
    overrides, condition = PLANS[party]
    check = f'assert {{\ncondition = {condition}\nerror_message = "Unexpected plan."\n}}'
    run = f'run "plan" {{\ncommand = plan\n{overrides}\n{check}\n}}\n'
    (root / "root.tftest.hcl").write_text(f"{mocks}\n{run}")
    plugins = [f"-plugin-dir={path}" for path in os.environ.get("FEDBUCKET_TF_PLUGINS", "").split(os.pathsep) if path]
    for step in (["init", "-backend=false", *plugins], ["test"]):
        process = subprocess.run([TERRAFORM, *step, "-no-color"], cwd=root, capture_output=True, text=True, check=False)
        assert process.returncode == 0, process.stdout + process.stderr
    assert "1 passed, 0 failed" in process.stdout


def test_a_region_that_may_have_cloud_scheduler_is_not_refused(caplog):
    # Only europe-north1 is known to lack Cloud Scheduler. Any other unlisted region causes just a warning.
    require_scheduler("europe-west9")
    assert "--timer-region" in caplog.text


def test_a_job_keeps_its_scratch_disk_until_it_is_removed(parties):
    options = f"{GCP} --job-scratch 20"
    assert "add --job" in join(parties, "lyon", options, status=1, folder="disk")
    join(parties, "lyon", f"{options} --job registry.example/client:1", folder="disk")
    join(parties, "lyon", f"{GCP} --job registry.example/client:2", folder="disk")
    assert variables(parties, "disk")["job"] == {"image": "registry.example/client:2", "scratch_gib": 20}
    join(parties, "lyon", f"{GCP} --job-scratch 0", folder="disk")
    assert variables(parties, "disk")["job"]["scratch_gib"] is None


@pytest.mark.parametrize(("region", "warns"), [("europe-north1", True), ("europe-west3", False)])
def test_unknown_timer_region_causes_a_warning(parties, caplog, region, warns):
    parties.run(f"timer-{region}", f"invite --name renal {GCP} --region europe-north1 --timer-region {region}")
    has_warning = "not known to have Cloud Scheduler" in caplog.text
    assert has_warning == warns


def test_an_azure_parent_needs_no_remote_build(parties):
    root = parties.root / "azure-parent/cloud"
    with ZipFile(root / "dist/azure-parent.zip") as package:
        assert ".python_packages/lib/site-packages/numpy.py" in package.namelist()
    assert variables(parties, "azure-parent")["remote_build"] is False
    assert (root / "modules/functions-azure/register.sh").is_file()


def test_member_of_another_tenant_needs_no_inbox(parties, monkeypatch):
    account = f"az://{emulation.ACCOUNT}"
    for name in ("hub", "turin-state", "turin-approvals", "turin-masking-keys", "turin-data"):
        make_bucket(f"{account}/{name}")
    open_store(f"{account}/turin-data").create("rows.csv", b"")
    options = f"{AZURE} {LIBRARIES} --auto-approve"
    parties.run("hub", f"invite --name renal {options}")
    monkeypatch.setenv("STAND_IN_TENANT", "66666666-6666-4666-8666-666666666666")
    member = f"--id turin --data {account}/turin-data/rows.csv --examples 100 --no-require-dp"
    assert "You have no inbox" in parties.run("turin", f"join ../hub/renal.invitation.json {member} {options}")

    printed = parties.run("hub", "admit ../turin/turin.card.json --auto-approve")
    root = Root(parties.root / "hub/cloud")
    assert root.read_card("turin")["azure"]["audience"] in printed
    assert "reply" not in printed
    assert read_members(open_store(f"{account}/hub"), "renal").members[0].inbox is None

    parties.run("hub", "admit --remove turin --auto-approve")
    (cards,) = root.read_outputs("cards")
    assert cards == {}
