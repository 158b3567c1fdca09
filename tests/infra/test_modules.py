"""What holds of every module and example under `infra/`, read without Terraform."""

import re
from pathlib import Path

import pytest

from tests.infra.readmes import rendered
from tests.infra.terraform import EXAMPLES, INFRA, MODULES, blocks, named, text_of

SOURCES = sorted(path for path in INFRA.rglob("*.tf") if ".terraform" not in path.parts)
ROOTS = [*MODULES, *EXAMPLES]
# What grants, wakes or warns: none of it may go without an assertion.
ASSERTED = re.compile(
    r"azapi|iam_member|role_assignment|role_definition|federated|pool_provider|event_subscription|scheduler_job"
    r"|cloudfunctions2|function_app|pubsub_|storage_notification|time_sleep|alert|immutability|management_policy"
)
# Roles that overwrite or delete, or reach further than one bucket or function.
BROAD = re.compile(
    r"roles/(owner|editor|viewer|storage\.(admin|objectAdmin|objectUser|folderAdmin|legacy\w+)|iam\.(?!serviceAccountTokenCreator)\w+)"
    r"|\"(Owner|Contributor|Reader|Storage Account Contributor|Storage Queue Data Contributor)\""
)
KEYS = re.compile(
    r"google_service_account_key|google_storage_hmac_key|azuread_\w*password|_sas\"|access_key +=|connection_string +="
    r"|(primary|secondary)_\w*(access_key|connection_string)|storage_access_key"
)


def assertions_of(folder: Path) -> str:
    return "\n".join(path.read_text(encoding="utf-8") for path in sorted(folder.glob("tests/*.tftest.hcl")))


def test_the_modules_and_examples_are_seen():
    assert len(MODULES) >= 11
    assert len(EXAMPLES) == 6


@pytest.mark.parametrize("module", MODULES, ids=named)
def test_the_readme_of_a_module_says_what_its_code_says(module: Path):
    text = (module / "README.md").read_text(encoding="utf-8")
    assert rendered(module, text) == text, "run: python -m tests.infra.readmes"
    is_applied_by_users = (module.parents[1] / "examples" / module.name).is_dir()
    for mark in ("example ", "inputs", "outputs") if is_applied_by_users else ("inputs", "outputs"):
        assert text.count(f"<!-- {mark}") == text.count(f"<!-- /{mark.strip()}") == 1, mark


@pytest.mark.parametrize("folder", ROOTS, ids=named)
def test_every_variable_and_output_is_described_and_typed(folder: Path):
    for name, variable in blocks(folder, "variable").items():
        assert {"description", "type"} <= variable.keys(), name
    for name, output in blocks(folder, "output").items():
        assert "description" in output, name


@pytest.mark.parametrize("module", MODULES, ids=named)
def test_every_validation_has_a_test_that_it_refuses(module: Path):
    refused = re.findall(r"expect_failures = \[var\.(\w+)\]", assertions_of(module))
    for name, variable in blocks(module, "variable").items():
        assert refused.count(name) >= len(variable.get("validation", [])), name


@pytest.mark.parametrize("module", MODULES, ids=named)
def test_whatever_grants_or_wakes_or_warns_is_asserted(module: Path):
    text = assertions_of(module)
    resources = {name for name in blocks(module, "resource") if ASSERTED.search(name)}
    assert {name for name in resources if name not in text} == set()


@pytest.mark.parametrize("folder", ROOTS, ids=named)
def test_every_folder_is_tested_under_mock_providers_only(folder: Path):
    text = assertions_of(folder)
    used = {name for kind in ("resource", "data") for name in blocks(folder, kind)} or blocks(folder, "module").keys()
    assert not used or folder.name == "contract" or "mock_provider" in text
    assert 'run "' in text
    assert "command = apply" not in text


def test_nothing_is_granted_that_overwrites_or_deletes_or_is_broad():
    found = [
        f"{named(path)}: {role[0]}" for path in SOURCES for role in BROAD.finditer(path.read_text(encoding="utf-8"))
    ]
    assert found == ["modules/client-gcp/studies.tf: roles/storage.objectUser"], "only masking keys are deleted"


def test_rights_on_a_whole_project_are_granted_in_one_place():
    places = {named(path) for path in SOURCES if "google_project_iam" in path.read_text(encoding="utf-8")}
    assert places == {"modules/functions-gcp/identities.tf", "modules/functions-gcp/main.tf"}


def test_nobody_may_act_as_any_account_of_a_project():
    """The role that lets somebody do so is given on one account, which has no rights but to call a function."""
    given = {
        name: each["service_account_id"]
        for module in MODULES
        for name, each in blocks(module, "resource").items()
        if "serviceAccountTokenCreator" in str(each)
    }
    assert {name: text_of(each) for name, each in given.items()} == {
        "google_service_account_iam_member.token": 'google_service_account.this["trigger"].name'
    }


def test_a_function_that_is_made_anew_may_be_called_again():
    """A plan cannot show it: with the function its bindings go, and Terraform would take them for there."""
    invoker = blocks(INFRA / "modules" / "functions-gcp", "resource")["google_cloud_run_service_iam_member.invoker"]
    (made_anew,) = invoker["lifecycle"][0]["replace_triggered_by"]
    assert text_of(made_anew) == "google_cloudfunctions2_function.this[each.key].id"


def test_no_alert_waits_for_a_metric_of_the_log():
    assert [named(path) for path in SOURCES if "google_logging_metric" in path.read_text(encoding="utf-8")] == []


def test_bindings_add_a_member_and_never_replace_what_others_granted():
    found = [named(path) for path in SOURCES if re.search(r'"google_\w+_iam_(binding|policy)"', path.read_text())]
    assert found == []


def test_there_are_no_keys_anywhere():
    for path in SOURCES:
        found = KEYS.search(path.read_text(encoding="utf-8"))
        assert not found, f"{named(path)}: {found}"


def test_no_data_source_copies_the_keys_of_a_storage_account_into_the_state():
    assert [named(folder) for folder in ROOTS for name in blocks(folder, "data") if "storage_account." in name] == []


def test_the_examples_for_real_data_keep_their_default_region():
    """Another region would replace the storage that holds a privacy ledger."""
    defaults = {
        folder.name: text_of(variable["default"])
        for folder in EXAMPLES
        for name, variable in blocks(folder, "variable").items()
        if name == "location"
    }
    assert defaults == {"client-azure": "westeurope", "parent-azure": "westeurope", "try-it-azure": "swedencentral"}


@pytest.mark.parametrize("root", sorted(INFRA.glob("compatibility/*/*/")), ids=named)
def test_a_copy_of_an_earlier_example_still_fits_the_modules(root: Path):
    """`make terraform` also validates these roots with the real providers."""
    ((name, call),) = blocks(root, "module").items()
    module = root / text_of(call["source"])
    variables = blocks(module, "variable")
    given = {argument for argument in call if not argument.startswith("__")} - {"source"}
    assert {each for each, variable in variables.items() if "default" not in variable} <= given <= variables.keys()
    used = set(re.findall(rf"module\.{name}\.(\w+)", (root / "main.tf").read_text(encoding="utf-8")))
    assert used
    assert used <= blocks(module, "output").keys()


def test_nothing_writes_to_an_azure_app_behind_the_back_of_its_plan():
    """What does makes every apply a change, and every change of the app replaces its instances."""
    sources = "\n".join(path.read_text(encoding="utf-8") for path in INFRA.glob("modules/*azure*/*.tf"))
    assert "azurerm_function_app" not in sources
    assert "appsettings" not in sources
    assert re.findall(r"az functionapp [\w -]+", sources) == [
        "az functionapp deployment source config-zip --subscription "
    ]


def test_all_folders_ask_for_the_same_versions():
    wanted = {
        (name, re.search(rf'{name} = {{[^}}]*version = "([^"]*)"', path.read_text())[1])
        for path in SOURCES
        for name in re.findall(r'source +=\s+"hashicorp/(\w+)"', path.read_text())
    }
    assert len(wanted) == len({name for name, _ in wanted}) == 5
    assert (
        len(
            {
                re.search(r'required_version = "(.*)"', path.read_text())[1]
                for path in SOURCES
                if "required_version" in path.read_text()
            }
        )
        == 1
    )


@pytest.mark.parametrize("module", MODULES, ids=named)
def test_keys_logs_networks_and_the_timers_region_reach_every_module_that_takes_them(module: Path):
    inputs = {"kms_key", "kms_repository", "customer_managed_key", "access_logs"}
    inputs |= {"vpc_connector", "subnet_id", "timer_region"}
    for name, call in blocks(module, "module").items():
        for taken in inputs & blocks((module / text_of(call["source"])).resolve(), "variable").keys():
            assert text_of(call[taken]) in (f"var.{taken}", f"module.functions.{taken}"), name


def test_a_key_does_not_replace_an_existing_image_repository():
    images = blocks(INFRA / "modules" / "functions-gcp", "resource")["google_artifact_registry_repository.images"]
    assert [text_of(each) for each in images["lifecycle"][0]["ignore_changes"]] == ["kms_key_name"]


def test_the_client_module_leaves_the_default_hours_to_its_job():
    assert re.search(r"hours += optional\(number\)", (INFRA / "modules/client-gcp/variables.tf").read_text())
