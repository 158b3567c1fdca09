mock_provider "azurerm" {
  override_during = plan
  mock_data "azurerm_client_config" {
    defaults = { subscription_id = "00000000-0000-4000-8000-000000000000" }
  }
}

mock_provider "azapi" {
  override_during = plan
}

variables {
  name                = "clinicb-job"
  resource_group_name = "clinic"
  location            = "westeurope"
  image               = "client:1"
  registry            = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ContainerRegistry/registries/registry", server = "clinicb.azurecr.io" }
  identity            = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/identity", client_id = "33333333-3333-4333-8333-333333333333", principal_id = "99999999-9999-4999-8999-999999999999" }
  settings            = "id = \"clinic-b\""
  workspace_id        = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.OperationalInsights/workspaces/workspace"
  queue               = { url = "https://clinicbhost.queue.core.windows.net/objects", name = "objects", account = "clinicbhost" }
}

run "it_trains_as_the_client_and_goes_on_after_a_pause" {
  command = plan
  assert {
    condition     = alltrue([for each in azapi_resource.job : each.identity[0].identity_ids == tolist(["/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/identity"])]) && { for each in azapi_resource.job["timer"].body.properties.template.containers[0].env : each.name => each.value } == { FEDBUCKET_POLL_SECONDS = "0", FEDBUCKET_CLIENT = "id = \"clinic-b\"", AZURE_CLIENT_ID = "33333333-3333-4333-8333-333333333333" }
    error_message = "Expected the client's own identity and settings."
  }
  assert {
    condition     = alltrue([for each in azapi_resource.job : each.body.properties.configuration.replicaRetryLimit == 10 && each.body.properties.configuration.replicaTimeout == 43200])
    error_message = "Expected retries that go on with what was saved."
  }
}

run "a_ticket_starts_one_execution_by_identity_which_removes_the_message" {
  command = plan
  assert {
    condition     = azapi_resource.job["ticket"].body.properties.configuration.triggerType == "Event" && azapi_resource.job["ticket"].body.properties.configuration.eventTriggerConfig.scale.maxExecutions == 1
    error_message = "Expected one execution at a time."
  }
  assert {
    condition = azapi_resource.job["ticket"].body.properties.configuration.eventTriggerConfig.scale.rules == [{
      name     = "tickets"
      type     = "azure-queue"
      identity = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/identity"
      metadata = { accountName = "clinicbhost", queueName = "objects", queueLength = "1" }
    }]
    error_message = "Expected the length of the queue to decide, read by the client's identity, with no secret."
  }
  assert {
    condition     = contains(azapi_resource.job["ticket"].body.properties.template.containers[0].env, { name = "FEDBUCKET_POLL_SECONDS", value = "7200" }) && contains(azapi_resource.job["ticket"].body.properties.template.containers[0].env, { name = "FEDBUCKET_QUEUE_URL", value = "https://clinicbhost.queue.core.windows.net/objects" })
    error_message = "Expected the job to know whose messages it removes: else they start it for ever."
  }
}

run "a_schedule_looks_for_what_no_ticket_told_of" {
  command = plan
  assert {
    condition     = azapi_resource.job["timer"].body.properties.configuration.scheduleTriggerConfig.cronExpression == "0 */2 * * *"
    error_message = "Expected few looks, for each is paid for."
  }
}

run "without_tickets_the_schedule_does_it_all" {
  command = plan
  variables {
    queue = null
  }
  assert {
    condition     = keys(azapi_resource.job) == ["timer"] && azapi_resource.job["timer"].body.properties.configuration.scheduleTriggerConfig.cronExpression == "*/30 * * * *"
    error_message = "Expected a look every half hour, and without a queue nothing else."
  }
}

run "its_log_comes_to_the_workspace_which_takes_no_keys" {
  command = plan
  assert {
    condition     = azapi_resource.environment.body.properties.appLogsConfiguration.destination == "azure-monitor" && azurerm_monitor_diagnostic_setting.log.log_analytics_workspace_id == "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.OperationalInsights/workspaces/workspace" && contains([for each in azurerm_monitor_diagnostic_setting.log.enabled_log : each.category], "ContainerAppConsoleLogs")
    error_message = "Expected the log by Azure Monitor, where the alerts look."
  }
}

run "its_identity_may_pull_the_image" {
  command = plan
  assert {
    condition     = azurerm_role_assignment.pull.role_definition_name == "AcrPull" && azurerm_role_assignment.pull.scope == "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ContainerRegistry/registries/registry" && azurerm_role_assignment.pull.principal_id == "99999999-9999-4999-8999-999999999999"
    error_message = "Expected one right, on the registry."
  }
}

run "a_gpu_is_a_profile_of_its_own" {
  command = plan
  variables {
    profile = "Consumption-GPU-NC8as-T4"
  }
  assert {
    condition     = contains(azapi_resource.environment.body.properties.workloadProfiles, { name = "training", workloadProfileType = "Consumption-GPU-NC8as-T4" }) && azapi_resource.job["timer"].body.properties.workloadProfileName == "training"
    error_message = "Expected the job in that profile, which has no number of machines: Azure refuses one."
  }
}

run "without_a_gpu_it_has_the_room_of_a_profile_all_the_same" {
  command = plan
  assert {
    condition     = azapi_resource.environment.body.properties.workloadProfiles == [{ name = "Consumption", workloadProfileType = "Consumption" }] && azapi_resource.job["timer"].body.properties.workloadProfileName == "Consumption"
    error_message = "Expected a profile: without any, Azure gives 2 vCPUs and 4 GiB at most."
  }
}

run "a_secret_is_no_part_of_the_jobs" {
  command = plan
  variables {
    secrets = { FEDBUCKET_KEY = "https://clinicb.vault.azure.net/secrets/fedbucket-key" }
  }
  assert {
    condition     = alltrue([for each in azapi_resource.job : each.body.properties.configuration.secrets == [{ name = "fedbucket-key", keyVaultUrl = "https://clinicb.vault.azure.net/secrets/fedbucket-key", identity = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/identity" }]])
    error_message = "Expected the secret to come out of the Key Vault, by the client's identity."
  }
  assert {
    condition     = alltrue([for each in azapi_resource.job : contains([for variable in each.body.properties.template.containers[0].env : try(variable.secretRef, "")], "fedbucket-key")])
    error_message = "Expected an environment variable that refers to it."
  }
}

run "no_time_at_all_is_refused" {
  command = plan
  variables {
    hours = 0
  }
  expect_failures = [var.hours]
}

run "the_job_pulls_from_a_registry_in_abac_mode" {
  command = plan
  assert {
    condition     = azurerm_role_assignment.pull_abac.role_definition_name == "Container Registry Repository Reader"
    error_message = "Expected the role that this mode honours."
  }
  assert {
    condition     = azurerm_role_assignment.pull_abac.scope == var.registry.id && azurerm_role_assignment.pull_abac.principal_id == var.identity.principal_id
    error_message = "Expected the job's identity on its registry."
  }
}
