mock_provider "time" {}

mock_provider "azapi" {
  override_during = plan
}

mock_provider "azuread" {
  override_during = plan
  mock_resource "azuread_application" {
    defaults = { id = "/applications/88888888-8888-4888-8888-888888888888", client_id = "99999999-9999-4999-8999-999999999999" }
  }
}

mock_provider "azurerm" {
  override_during = plan
  mock_data "azurerm_client_config" {
    defaults = { object_id = "77777777-7777-4777-8777-777777777777", tenant_id = "11111111-1111-4111-8111-111111111111", subscription_id = "00000000-0000-4000-8000-000000000000" }
  }
  mock_resource "azurerm_storage_account" {
    defaults = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/own" }
  }
  mock_resource "azurerm_role_definition" {
    defaults = { role_definition_resource_id = "/role/create" }
  }
  mock_resource "azurerm_user_assigned_identity" {
    defaults = {
      id           = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/x"
      principal_id = "99999999-9999-4999-8999-999999999999"
      client_id    = "33333333-3333-4333-8333-333333333333"
      tenant_id    = "11111111-1111-4111-8111-111111111111"
    }
  }
}

override_resource {
  target          = azurerm_user_assigned_identity.this
  override_during = plan
  values          = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/own", principal_id = "22222222-2222-4222-8222-222222222222", client_id = "44444444-4444-4444-8444-444444444444", tenant_id = "11111111-1111-4111-8111-111111111111" }
}

override_resource {
  target          = module.storage.azurerm_storage_container.this["inbox"]
  override_during = plan
  values          = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/own/blobServices/default/containers/inbox" }
}

override_resource {
  target          = module.storage.azurerm_storage_container.this["state"]
  override_during = plan
  values          = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/own/blobServices/default/containers/state" }
}

variables {
  name                = "clinicb"
  resource_group_name = "g"
  location            = "westeurope"
  package             = "main.tf"
  client_toml         = "id = \"clinic-b\"\ndata = \"rows\"\n"
  data_container_id   = "/subscriptions/0/resourceGroups/d/providers/Microsoft.Storage/storageAccounts/data/blobServices/default/containers/rows"
  parents = {
    consortium = {
      federations = ["readmission"]
      bucket      = "gs://parent"
      gcp         = { service_account = "fedbucket@parent-project.iam.gserviceaccount.com", unique_id = "104321098765432109876" }
      access      = { provider = "//iam.googleapis.com/projects/7/locations/global/workloadIdentityPools/pool/providers/entra" }
    }
    ministry = {
      federations = ["census"]
      bucket      = "az://ministry/parent"
      azure       = { tenant = "11111111-1111-4111-8111-111111111111", principal = "55555555-5555-4555-8555-555555555555", audience = "api://11111111-1111-4111-8111-111111111111/ministry" }
    }
  }
}

run "a_parent_has_one_assignment_on_the_inbox_under_its_own_condition" {
  command = plan
  assert {
    condition = { for name, each in azurerm_role_assignment.parent : name => "${each.role_definition_id} on ${each.scope} for ${each.principal_id}" } == {
      consortium = "/role/create on /subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/own/blobServices/default/containers/inbox for 99999999-9999-4999-8999-999999999999"
      ministry   = "/role/create on /subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/own/blobServices/default/containers/inbox for 55555555-5555-4555-8555-555555555555"
    }
    error_message = "Expected the identity that stands for the parent in GCP, and the parent's own one in Azure."
  }
  assert {
    condition     = alltrue([for name, each in azurerm_role_assignment.parent : each.condition == module.parent_contract[name].abac_conditions.inbox && each.condition != null && each.condition_version == "2.0"])
    error_message = "Expected each parent's own condition."
  }
  assert {
    condition     = strcontains(azurerm_role_assignment.parent["consortium"].condition, "readmission/inbox/") && !strcontains(azurerm_role_assignment.parent["consortium"].condition, "census")
    error_message = "Expected a parent's own federations."
  }
}

run "private_state_and_data_have_the_clients_own_assignments_and_no_other" {
  command = plan
  assert {
    condition     = azurerm_role_assignment.state.scope == "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/own/blobServices/default/containers/state" && azurerm_role_assignment.state.principal_id == "22222222-2222-4222-8222-222222222222" && azurerm_role_assignment.state.role_definition_id == "/role/create"
    error_message = "Expected the client itself in its state, to create and read."
  }
  assert {
    condition = { for name, each in azurerm_role_assignment.read : name => "${each.role_definition_name} on ${each.scope} for ${each.principal_id}" } == {
      inbox = "Storage Blob Data Reader on /subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/own/blobServices/default/containers/inbox for 22222222-2222-4222-8222-222222222222"
      data  = "Storage Blob Data Reader on /subscriptions/0/resourceGroups/d/providers/Microsoft.Storage/storageAccounts/data/blobServices/default/containers/rows for 22222222-2222-4222-8222-222222222222"
    }
    error_message = "Expected the client itself to read its inbox and its data, and to change neither."
  }
  assert {
    condition     = alltrue([for each in azurerm_role_assignment.parent : each.scope == "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/own/blobServices/default/containers/inbox"])
    error_message = "Expected the parents in the inbox only."
  }
  assert {
    condition = toset(azurerm_role_definition.create.permissions[0].data_actions) == toset([
      "Microsoft.Storage/storageAccounts/blobServices/containers/blobs/read",
      "Microsoft.Storage/storageAccounts/blobServices/containers/blobs/add/action",
    ]) && length(azurerm_role_definition.create.permissions[0].actions) == 0 && azurerm_role_definition.create.assignable_scopes == tolist(["/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g"])
    error_message = "Expected to read and to add, in this resource group."
  }
}

run "staged_blocks_are_a_choice_and_bounded" {
  command = plan
  variables {
    staged_blocks = true
  }
  assert {
    condition     = contains(azurerm_role_definition.create.permissions[0].data_actions, "Microsoft.Storage/storageAccounts/blobServices/containers/blobs/write") && alltrue([for each in azurerm_role_assignment.parent : strcontains(each.condition, "blobs/write'}")])
    error_message = "Expected the right to write, under every parent's condition."
  }
}

run "alerts_can_be_turned_off" {
  command = plan
  variables {
    alerts = false
  }
  assert {
    condition     = module.functions.alerts == null
    error_message = "Expected no alerts, which are most of what an idle deployment costs."
  }
}

run "a_ticket_wakes_the_functions" {
  command = plan
  assert {
    condition     = module.functions.watched == { account_id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/own", begins_with = "/blobServices/default/containers/inbox/blobs/", ends_with = ".json", contains = tolist(["/inbox/"]) }
    error_message = "Expected tickets."
  }
  assert {
    condition     = module.functions.alerts == { for name in ["budget", "refused", "left_out"] : name => module.contract.log_patterns[name] }
    error_message = "Expected alerts on a spent budget, on what was not agreed, on what was not averaged."
  }
}

run "the_settings_are_client_toml_and_what_is_known_here" {
  command = plan
  assert {
    condition     = output.settings == "state = \"az://clinicb/state\"\ntime_limit = \"1800s\"\ninbox = \"az://clinicb/inbox\"\nid = \"clinic-b\"\ndata = \"rows\"\n\n[[identity]]\nbucket = \"gs://parent\"\nprovider = \"//iam.googleapis.com/projects/7/locations/global/workloadIdentityPools/pool/providers/entra\"\nresource = \"api://99999999-9999-4999-8999-999999999999\"\ntrust = \"azure-to-gcp\"\n"
    error_message = "Expected client.toml."
  }
}

run "torch_comes_with_the_package" {
  command = plan
  assert {
    condition     = !module.functions.remote_build
    error_message = "Expected no build by Azure, which ends after a minute."
  }
}

run "the_cards_hold_public_identifiers" {
  command = plan
  assert {
    condition = output.cards["consortium"] == {
      gcp   = null
      azure = { tenant = "11111111-1111-4111-8111-111111111111", principal = "22222222-2222-4222-8222-222222222222", audience = "api://99999999-9999-4999-8999-999999999999" }
      inbox = { bucket = "az://clinicb/inbox", tenant = "11111111-1111-4111-8111-111111111111", client = "33333333-3333-4333-8333-333333333333", provider = null }
    }
    error_message = "Expected who the client is, and the way into its inbox."
  }
  assert {
    condition     = output.cards["ministry"].inbox == { bucket = "az://clinicb/inbox", tenant = null, client = null, provider = null }
    error_message = "Expected no way in for a parent that needs none."
  }
}

run "without_an_inbox_no_parent_has_any_right_here" {
  command = plan
  variables {
    inbox             = false
    data_container_id = null
  }
  assert {
    condition     = length(azurerm_role_assignment.parent) == 0 && length(module.trust) == 0 && length(azurerm_role_assignment.read) == 0
    error_message = "Expected no assignment of a parent, and no trust."
  }
  assert {
    condition     = module.functions.watched == null && output.cards["consortium"].inbox == null && !strcontains(output.settings, "inbox")
    error_message = "Expected a timer, and no inbox anywhere."
  }
}

run "a_parent_in_another_tenant_is_reached_as_an_application" {
  command = plan
  variables {
    parents = { ministry = { consortiums = ["census"], bucket = "az://ministry/parent", azure = { tenant = "66666666-6666-4666-8666-666666666666", principal = "55555555-5555-4555-8555-555555555555", audience = "api://x" } } }
  }
  assert {
    condition     = azuread_application.member["ministry"].sign_in_audience == "AzureADMultipleOrgs"
    error_message = "Expected a multi-tenant application."
  }
  assert {
    condition     = azuread_application_federated_identity_credential.member["ministry"].issuer == "https://login.microsoftonline.com/11111111-1111-4111-8111-111111111111/v2.0"
    error_message = "Expected the client's own tenant as the issuer."
  }
  assert {
    condition     = azuread_application_federated_identity_credential.member["ministry"].subject == "22222222-2222-4222-8222-222222222222"
    error_message = "Expected the managed identity's object id."
  }
  assert {
    condition     = one(azuread_application_federated_identity_credential.member["ministry"].audiences) == "api://AzureADTokenExchange"
    error_message = "Expected the audience that the functions request."
  }
  assert {
    condition     = output.cards["ministry"].azure.audience == "api://99999999-9999-4999-8999-999999999999"
    error_message = "Expected the application on the card."
  }
  assert {
    condition     = strcontains(output.settings, "bucket = \"az://ministry/parent\"\nclient = \"99999999-9999-4999-8999-999999999999\"\ntenant = \"66666666-6666-4666-8666-666666666666\"\ntrust = \"azure-to-azure\"")
    error_message = "Expected an identity in the parent's tenant."
  }
  assert {
    condition     = output.cards["ministry"].inbox == null && length(azurerm_role_assignment.parent) == 0 && !strcontains(output.settings, "inbox")
    error_message = "Expected no inbox."
  }
}

run "a_parent_in_another_tenant_leaves_the_inbox_to_the_others" {
  command = plan
  variables {
    parents = {
      ministry   = { consortiums = ["census"], bucket = "az://ministry/parent", azure = { tenant = "66666666-6666-4666-8666-666666666666", principal = "55555555-5555-4555-8555-555555555555", audience = "api://x" } }
      consortium = { federations = ["readmission"], bucket = "gs://parent", gcp = { service_account = "a@b.iam.gserviceaccount.com", unique_id = "104321098765432109876" }, access = { provider = "//iam.googleapis.com/x" } }
    }
  }
  assert {
    condition     = keys(azurerm_role_assignment.parent) == ["consortium"] && output.cards["consortium"].inbox != null && output.cards["ministry"].inbox == null
    error_message = "Expected an inbox for one parent."
  }
  assert {
    condition     = strcontains(output.settings, "azure-to-gcp") && strcontains(output.settings, "azure-to-azure")
    error_message = "Expected both identities."
  }
}

run "other_parents_need_no_application" {
  command = plan
  assert {
    condition     = length(azuread_application.member) == 0
    error_message = "Expected no new resource in an existing deployment."
  }
}

run "a_name_with_a_hyphen_is_refused" {
  command = plan
  variables {
    name = "clinic-b"
  }
  expect_failures = [var.name]
}

run "a_whole_account_of_data_is_refused" {
  command = plan
  variables {
    data_container_id = "/subscriptions/0/resourceGroups/d/providers/Microsoft.Storage/storageAccounts/data"
  }
  expect_failures = [var.data_container_id]
}

run "settings_without_an_id_are_refused" {
  command = plan
  variables {
    client_toml = "data = \"rows\""
  }
  expect_failures = [var.client_toml]
}

run "settings_that_name_the_inbox_are_refused" {
  command = plan
  variables {
    client_toml = "id = \"clinic-b\"\ninbox = \"az://elsewhere/inbox\"\n"
  }
  expect_failures = [var.client_toml]
}

run "a_parent_without_a_federation_is_refused" {
  command = plan
  variables {
    parents = { p = { federations = [], bucket = "gs://parent", gcp = { service_account = "x", unique_id = "104321098765432109876" } } }
  }
  expect_failures = [var.parents]
}

run "a_federation_of_two_parents_is_refused" {
  command = plan
  variables {
    parents = {
      p = { federations = ["readmission"], bucket = "gs://p", gcp = { service_account = "x", unique_id = "104321098765432109876" } }
      q = { federations = ["readmission"], bucket = "gs://q", gcp = { service_account = "y", unique_id = "104321098765432109877" } }
    }
  }
  expect_failures = [var.parents]
}

run "a_parent_in_no_cloud_is_refused" {
  command = plan
  variables {
    parents = { p = { federations = ["readmission"], bucket = "gs://parent" } }
  }
  expect_failures = [var.parents]
}

run "a_parent_in_azure_with_a_bucket_in_gcp_is_refused" {
  command = plan
  variables {
    parents = { p = { federations = ["readmission"], bucket = "gs://parent", azure = { tenant = "11111111-1111-4111-8111-111111111111", principal = "55555555-5555-4555-8555-555555555555", audience = "api://x" } } }
  }
  expect_failures = [var.parents]
}

run "a_parent_by_its_name_is_refused" {
  command = plan
  variables {
    parents = { p = { federations = ["readmission"], bucket = "az://ministry/parent", azure = { tenant = "11111111-1111-4111-8111-111111111111", principal = "ministry", audience = "api://x" } } }
  }
  expect_failures = [var.parents]
}

run "a_ticket_starts_a_job_in_place_of_the_functions" {
  command = plan
  variables {
    job = { image = "client:1", registry = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ContainerRegistry/registries/registry", server = "clinicb.azurecr.io" } }
  }
  assert {
    condition     = module.job[0].jobs == { ticket = "clinicb-job-ticket", timer = "clinicb-job-timer" } && module.functions.watched != null
    error_message = "Expected a job for tickets, which go into the queue as ever, and one for the schedule."
  }
  assert {
    condition     = module.functions.settings["AzureWebJobs.on_timer.Disabled"] == "true"
    error_message = "Expected functions that rest."
  }
}

run "without_an_inbox_a_job_has_its_schedule_alone" {
  command = plan
  variables {
    inbox = false
    job   = { image = "client:1", registry = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ContainerRegistry/registries/registry", server = "clinicb.azurecr.io" } }
  }
  assert {
    condition     = module.job[0].jobs == { timer = "clinicb-job-timer" }
    error_message = "Expected no job that waits for tickets."
  }
}

run "a_secret_comes_out_of_its_vault" {
  command = plan
  variables {
    secrets = { FEDBUCKET_KEY = "/subscriptions/0/resourceGroups/keys/providers/Microsoft.KeyVault/vaults/clinicbkeys/secrets/fedbucket-key" }
  }
  assert {
    condition     = azurerm_role_assignment.secrets["FEDBUCKET_KEY"].scope == var.secrets["FEDBUCKET_KEY"] && azurerm_role_assignment.secrets["FEDBUCKET_KEY"].role_definition_name == "Key Vault Secrets User"
    error_message = "Expected the right to read this one secret."
  }
  assert {
    condition     = module.functions.settings["FEDBUCKET_KEY"] == "@Microsoft.KeyVault(SecretUri=https://clinicbkeys.vault.azure.net/secrets/fedbucket-key)"
    error_message = "Expected a setting that refers to the secret."
  }
}

run "a_secret_by_its_url_is_refused" {
  command = plan
  variables {
    secrets = { FEDBUCKET_KEY = "https://clinicbkeys.vault.azure.net/secrets/fedbucket-key" }
  }
  expect_failures = [var.secrets]
}

run "a_member_reads_approvals_and_deletes_only_masking_keys" {
  command = plan
  variables {
    approvers    = ["66666666-6666-4666-8666-666666666666"]
    study_alerts = false
    parents = { cardio = {
      consortiums = ["cardio"]
      bucket      = "gs://parent"
      gcp         = { service_account = "fedbucket@parent-project.iam.gserviceaccount.com", unique_id = "104321098765432109876" }
    } }
  }
  override_resource {
    target          = module.storage.azurerm_storage_container.this["approvals"]
    override_during = plan
    values          = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/own/blobServices/default/containers/approvals" }
  }
  override_resource {
    target          = module.masking_keys[0].azurerm_storage_container.this["keys"]
    override_during = plan
    values          = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/ownkeys/blobServices/default/containers/keys" }
  }
  assert {
    condition     = azurerm_role_assignment.read["approvals"].role_definition_name == "Storage Blob Data Reader" && endswith(azurerm_role_assignment.read["approvals"].scope, "/approvals")
    error_message = "Expected functions that cannot approve."
  }
  assert {
    condition     = endswith(azurerm_role_assignment.masking_keys[0].scope, "/keys") && toset([for each in azurerm_role_definition.masking_keys[0].permissions[0].data_actions : basename(each)]) == toset(["read", "action", "delete"])
    error_message = "Expected functions that create, read and delete masking keys."
  }
  assert {
    condition     = [for each in azurerm_role_assignment.approve : basename(each.scope)] == ["approvals"] && [for each in azurerm_role_assignment.reserve : "${basename(each.scope)} ${each.condition}"] == ["state ${module.contract.ledger_conditions.abac}"]
    error_message = "Expected approvers who create approvals and ledger entries only."
  }
  assert {
    condition     = !module.masking_keys[0].keeps_deleted && module.storage.keeps_deleted
    error_message = "Expected that only the deletion of a masking key is final."
  }
  assert {
    condition     = strcontains(output.settings, "approvals = \"az://clinicb/approvals\"\nmasking_keys = \"az://clinicbkeys/keys\"\nid = ")
    error_message = "Expected both containers among the top-level settings."
  }
  assert {
    condition     = strcontains(azurerm_role_assignment.parent["cardio"].condition, "'cardio/inbox/*/??????*.json'") && !contains(keys(module.functions.alerts), "waiting")
    error_message = "Expected one grant for the tickets of all studies, and no alerts on studies."
  }
}

run "an_approver_is_an_object_id" {
  command = plan
  variables {
    approvers = ["dpo@clinic-b.example"]
  }
  expect_failures = [var.approvers]
}
