"""A new or outdated cloud/ recovers the deployment from Terraform's state, or refuses to apply.

The stand-in's state file plays the backend.
"""

import json
import shutil
import subprocess

import pytest

from fedbucket.deployment.cloud.terraform_recovery import note_attempt, recover_root, update_baseline
from fedbucket.deployment.cloud.terraform_root import Record, Root
from fedbucket.protocol.errors import SettingsError
from tests.infra.clouds import INVITE
from tests.infra.terraform_stand_in import UUID, read_root_files

pytestmark = pytest.mark.lengthy

RECORD = Record(cloud="gcp", side="parent", consortium="cardio")
APPLY = f"{INVITE} --auto-approve"
FAILING_ROOT = """# Without providers.
variable "name" {}
resource "terraform_data" "function" {
  triggers_replace = var.name
  provisioner "local-exec" { command = "test ${var.name} != refused" }
}
resource "terraform_data" "existing" {
  count      = var.name == "drawn" ? 0 : 1
  depends_on = [terraform_data.function]
}
"""


@pytest.fixture
def deployed(cloud):
    cloud.run("parent", f"{APPLY} --alert ops@office.example")
    cloud.deploy_lyon()
    shutil.copytree(cloud.terraform_root().folder, cloud.root / "before-admission")
    cloud.run("parent", f"admit {cloud.card('lyon')} --auto-approve")
    return cloud


def change_laptop(root, copy=None, without_outputs=()):
    """Replace a root by an earlier copy, or by nothing, and keep only its backend."""
    state = json.loads((root.folder / "stand-in.state").read_text())
    for name in without_outputs:
        state.pop(name)
    shutil.rmtree(root.folder)
    if copy:
        shutil.copytree(copy, root.folder)
    root.folder.mkdir(exist_ok=True)
    (root.folder / "stand-in.state").write_text(json.dumps(state))
    (root.folder / "backend.tf").write_text('terraform {\n  backend "gcs" {}\n}\n')


def test_new_and_outdated_folders_keep_members_and_settings(deployed):
    root = deployed.terraform_root()
    variables = root.read_variables()
    change_laptop(root)
    assert "same backend" in deployed.run("parent", "admit --auto-approve", status=2)
    assert "the coordinator in cardio" in deployed.run("parent", f"{APPLY} --name renal", status=1)
    deployed.run("parent", APPLY)
    assert deployed.granted == ["lyon"]
    assert root.read_variables() == variables

    change_laptop(root, deployed.root / "before-admission")
    deployed.run("parent", "admit --auto-approve")
    assert deployed.granted == ["lyon"]

    shutil.copytree(root.folder, deployed.root / "before-removal")
    deployed.run("parent", "admit --remove lyon --auto-approve")
    change_laptop(root, deployed.root / "before-removal")
    deployed.run("parent", "admit --auto-approve")
    assert deployed.granted == []


def test_a_removal_whose_apply_failed_is_reported_and_can_be_repeated(deployed):
    deployed.run("parent", "admit --remove lyon --apply", status=1)
    assert "lyon is removed, but may still have access" in deployed.run("parent", "admit")
    deployed.run("parent", "admit --remove lyon --auto-approve")
    assert deployed.granted == []
    assert "lyon" not in deployed.run("parent", "admit")


def test_a_budget_that_was_lowered_in_the_wrong_file_is_reported(deployed):
    assert "cloud/client.toml" in deployed.deploy_lyon("--budget 3", status=1)
    file = deployed.root / "lyon/client.toml"
    file.write_text(file.read_text().replace("epsilon = 10.0", "epsilon = 3.0"))
    assert "rises from ε = 3 to 10" in deployed.run("lyon", f"join {deployed.invitation} --auto-approve")


def test_a_site_keeps_its_limits_tasks_and_key(deployed):
    (deployed.root / "lyon/task.py").write_text("import torch\n")
    deployed.deploy_lyon("--require-dp --task task.py --approver group:dpo@lyon.example")
    root = deployed.terraform_root("lyon")
    files = read_root_files(root.folder)
    card = deployed.card("lyon").read_bytes()
    change_laptop(root)
    (deployed.root / "lyon/client.toml").unlink()
    assert "deployment of lyon" in deployed.deploy_lyon("--id metz", status=1)
    assert "Kept the privacy ledger" in deployed.deploy_lyon()
    assert read_root_files(root.folder) == files
    assert deployed.card("lyon").read_bytes() == card


def test_an_earlier_versions_state_is_not_damaged(deployed):
    root = deployed.terraform_root()
    shutil.rmtree(deployed.root / "before-admission/.terraform")
    change_laptop(
        root,
        deployed.root / "before-admission",
        without_outputs=("root_files", "completed_files", "records_completion"),
    )
    assert "lacks the card of lyon" in deployed.run("parent", APPLY, status=1)
    change_laptop(root)
    assert "may undo" in deployed.run("parent", INVITE)
    assert "before fedbucket 0.6.0" in deployed.run("parent", APPLY, status=1)

    # The reference's steps for a lost folder.
    deployed.run("parent", "invite --name cardio --finish")
    deployed.run("parent", f"admit {deployed.card('lyon')}")
    root.apply(auto_approve=True)
    deployed.run("parent", APPLY)
    assert deployed.granted == ["lyon"]


def test_conflicting_changes_are_refused(deployed):
    root = deployed.terraform_root()
    deployed.run("parent", f"{APPLY} --alert first@office.example")
    change_laptop(root, deployed.root / "before-admission")
    deployed.run("parent", f"{INVITE} --alert second@office.example")
    assert "fedbucket.auto.tfvars.json" in deployed.run("parent", APPLY, status=1)
    (root.folder / "fedbucket.auto.tfvars.json").unlink()
    deployed.run("parent", APPLY)
    assert root.read_variables()["alert_emails"] == ["first@office.example"]


def test_azure_keeps_its_random_name(cloud, tmp_path, monkeypatch):
    monkeypatch.setenv("STAND_IN_ACCOUNT", "unused")
    (tmp_path / "libraries").mkdir()
    (tmp_path / "libraries/numpy.py").touch()
    invite = f"invite --name cardio --cloud azure --subscription {UUID} --region north --libraries ../../libraries"
    cloud.run("parent", invite)
    root = cloud.terraform_root()
    root.apply(auto_approve=True)
    name = root.read_variables()["name"]
    change_laptop(root)
    cloud.run("parent", invite)
    assert root.read_variables()["name"] == name


def fail_to_apply(root, record):
    root.write(record, {"name": "refused"})
    with pytest.raises(SettingsError, match="failed"):
        root.apply(auto_approve=True)
    assert root.read_all_outputs()["root_files"]["value"] == read_root_files(root.folder), "as the stand-in assumes"
    with pytest.raises(SettingsError, match="not applied"):
        root.read_outputs("root_files")


@pytest.fixture
def real_roots(tmp_path, monkeypatch):
    """Two empty roots that share a backend of the real Terraform."""
    if shutil.which("terraform") is None:
        pytest.skip("needs terraform")
    example = tmp_path / "infra/examples/parent-gcp/main.tf"
    example.parent.mkdir(parents=True)
    example.write_text(FAILING_ROOT)
    monkeypatch.setattr("fedbucket.deployment.cloud.terraform_root._INFRA", tmp_path / "infra")
    monkeypatch.setenv("CHECKPOINT_DISABLE", "1")
    first = Root(tmp_path / "first")
    second = Root(tmp_path / "second")
    for root in (first, second):
        root.folder.mkdir()
        (root.folder / "backend.tf").write_text('terraform {\n backend "local" { path = "../state" }\n}\n')
    return first, second


def test_recovery_from_the_state_of_the_real_terraform(real_roots):
    first, second = real_roots
    record = RECORD
    assert recover_root(first, record, client=None, may_ask=False) == []
    fail_to_apply(first, record)
    assert not first.may_hold_storage()
    first.write(record, {"name": "drawn"})
    first.write_card("lyon", {"inbox": None})
    (first.folder / "tasks/net").mkdir(parents=True)
    (first.folder / "tasks/net/task.py").write_text("# a task\n")
    (first.folder / "override.tf").touch()
    first.apply(auto_approve=True)
    assert first.read_outputs("root_files") == [read_root_files(first.folder)]

    with pytest.raises(SettingsError, match=r"lacks override\.tf"):
        recover_root(second, record, client=None, may_ask=False)
    (second.folder / "override.tf").touch()
    recover_root(second, record, client=None, may_ask=False)
    assert read_root_files(second.folder) == read_root_files(first.folder)

    for _ in range(2):
        fail_to_apply(first, record)
        assert recover_root(second, record, client=None, may_ask=False) == [], "a failed change reaches no colleague"
    second.apply(auto_approve=True)
    assert second.read_outputs("root_files") == [read_root_files(second.folder)]


def recover(root):
    """Return the names of the recovered files, and the warnings."""
    notices = []
    return recover_root(root, RECORD, client=None, may_ask=False, warn=notices.append), notices


def fail_and_import(root):
    fail_to_apply(root, RECORD)
    note_attempt(root)
    command = ["terraform", f"-chdir={root.folder}", "import", "terraform_data.existing[0]", "made-up"]
    subprocess.run(command, check=True, capture_output=True)
    assert root.read_all_outputs()["completed_files"]["value"] is None


def test_import_after_a_first_apply_lets_only_its_folder_continue(real_roots):
    first, second = real_roots
    recover(first)
    fail_and_import(first)
    with pytest.raises(SettingsError, match="not applied"):
        first.read_outputs("root_files")
    with pytest.raises(SettingsError, match="Complete the apply"):
        recover(second)

    first.write(RECORD, {"name": "corrected"})
    assert recover(first) == ([], [])
    first.apply(auto_approve=True)
    recover(second)
    assert second.read_variables() == {"name": "corrected"}


def test_import_spreads_no_failed_change(real_roots):
    first, second = real_roots
    recover(first)
    first.write(RECORD, {"name": "drawn"})
    first.apply(auto_approve=True)
    update_baseline(first)
    recover(second)
    fail_and_import(first)

    recovered, (warning,) = recover(second)
    assert recovered == []
    assert "may undo" in warning.line
    fail_to_apply(first, RECORD)
    recover(second)
    assert second.read_variables() == {"name": "drawn"}
