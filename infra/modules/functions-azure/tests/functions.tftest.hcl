mock_provider "time" {}

mock_provider "azuread" {
  override_during = plan
  mock_resource "azuread_application" {
    defaults = { id = "/applications/88888888-8888-4888-8888-888888888888", client_id = "99999999-9999-4999-8999-999999999999" }
  }
}

mock_provider "azapi" {
  override_during = plan
  mock_resource "azapi_resource" {
    defaults = { id = "/app" }
  }
}

mock_provider "azurerm" {
  override_during = plan
  mock_data "azurerm_client_config" {
    defaults = { tenant_id = "11111111-1111-4111-8111-111111111111", subscription_id = "00000000-0000-4000-8000-000000000000", object_id = "aaaaaaaa-aaaa-4aaa-8aaa-aaaaaaaaaaaa" }
  }
  mock_resource "azurerm_storage_account" {
    defaults = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbuckethost", primary_blob_endpoint = "https://fedbuckethost.blob.example/", primary_queue_endpoint = "https://fedbuckethost.queue.example/" }
  }
  mock_resource "azurerm_eventgrid_system_topic" {
    defaults = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.EventGrid/systemTopics/topic", identity = { principal_id = "55555555-5555-4555-8555-555555555555" } }
  }
  mock_resource "azurerm_application_insights" {
    defaults = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Insights/components/insights", connection_string = "InstrumentationKey=x" }
  }
  mock_resource "azurerm_role_definition" {
    defaults = { role_definition_resource_id = "/role/take" }
  }
  mock_resource "azurerm_monitor_action_group" {
    defaults = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Insights/actionGroups/group" }
  }
}

override_resource {
  target          = azurerm_storage_queue.this["objects"]
  override_during = plan
  values          = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbuckethost/queueServices/default/queues/objects" }
}

override_resource {
  target          = azurerm_storage_queue.this["objects-poison"]
  override_during = plan
  values          = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbuckethost/queueServices/default/queues/objects-poison" }
}

override_resource {
  target          = module.dead_letters[0].azurerm_storage_account.this
  override_during = plan
  values          = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbucketdead" }
}

variables {
  name                = "fedbucket"
  resource_group_name = "g"
  location            = "westeurope"
  package             = "main.tf"
  settings            = { FEDBUCKET_PARENT = "bucket = \"az://a/c\"" }
  identity            = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/identity", client_id = "33333333-3333-4333-8333-333333333333", principal_id = "22222222-2222-4222-8222-222222222222" }
  watch               = { account_id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/a", begins_with = "/blobServices/default/containers/c/blobs/", ends_with = ".json", contains = ["/inbox/"] }
  memory_mb           = 2048
  alerts              = { rejected = { pattern = ": rejected, [a-z-]+: ", title = "an update was rejected", action = "Look." } }
  alert_emails        = ["ops@example.org"]
}

run "the_app_has_one_identity_and_no_passwords" {
  command = plan
  assert {
    condition     = azapi_resource.app.identity[0].type == "UserAssigned" && azapi_resource.app.identity[0].identity_ids == tolist(["/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/identity"])
    error_message = "Expected the identity that was given, and no other."
  }
  assert {
    condition = azapi_resource.app.body.properties.functionAppConfig.deployment.storage == {
      type           = "blobContainer"
      value          = "https://fedbuckethost.blob.example/package"
      authentication = { type = "UserAssignedIdentity", userAssignedIdentityResourceId = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.ManagedIdentity/userAssignedIdentities/identity" }
    }
    error_message = "Expected its package to be read by the identity, where the account answers."
  }
  assert {
    condition     = { for name, each in azapi_update_resource.passwords : name => "${each.type} ${each.parent_id} ${each.body.properties.allow}" } == { for name in ["ftp", "scm"] : name => "Microsoft.Web/sites/basicPublishingCredentialsPolicies@2024-11-01 /app false" }
    error_message = "Expected no password for publishing."
  }
  assert {
    condition     = azurerm_application_insights.this.local_authentication_disabled && !azurerm_log_analytics_workspace.this.local_authentication_enabled
    error_message = "Expected no key for logs."
  }
  assert {
    condition     = azapi_resource.app.body.properties.httpsOnly && azapi_resource.app.body.properties.siteConfig.ipSecurityRestrictionsDefaultAction == "Deny" && azapi_resource.app.body.properties.siteConfig.minTlsVersion == "1.2"
    error_message = "Expected an app that nobody can call."
  }
}

run "a_call_that_runs_outlives_an_update" {
  command = plan
  assert {
    condition     = azapi_resource.app.body.properties.functionAppConfig.siteUpdateStrategy.type == "RollingUpdate"
    error_message = "Expected instances to be replaced once they have ended their calls."
  }
  assert {
    condition     = azapi_resource.app.ignore_casing && azapi_resource.app.ignore_missing_property != false
    error_message = "Expected that what Azure spells otherwise, or does not tell, is no change: each change restarts the app."
  }
}

run "the_settings_are_what_the_functions_read" {
  command = plan
  assert {
    condition = { for each in azapi_resource.app.body.properties.siteConfig.appSettings : each.name => each.value } == {
      FEDBUCKET_PARENT                            = "bucket = \"az://a/c\""
      FEDBUCKET_QUEUE                             = "objects"
      FEDBUCKET_QUEUE_CONNECTION__queueServiceUri = "https://fedbuckethost.queue.example/"
      FEDBUCKET_QUEUE_CONNECTION__credential      = "managedidentity"
      FEDBUCKET_QUEUE_CONNECTION__clientId        = "33333333-3333-4333-8333-333333333333"
      FEDBUCKET_TIMER                             = "0 */10 * * * *"
      FEDBUCKET_ALERTS                            = "true"
      AZURE_CLIENT_ID                             = "33333333-3333-4333-8333-333333333333"
      APPLICATIONINSIGHTS_CONNECTION_STRING       = "InstrumentationKey=x"
      APPLICATIONINSIGHTS_AUTHENTICATION_STRING   = "Authorization=AAD;ClientId=33333333-3333-4333-8333-333333333333"
      AzureFunctionsJobHost__functionTimeout      = "00:30:00"
      AzureWebJobsStorage__accountName            = "fedbuckethost"
      AzureWebJobsStorage__credential             = "managedidentity"
      AzureWebJobsStorage__clientId               = "33333333-3333-4333-8333-333333333333"
    }
    error_message = "Expected these settings, none of them a key, and no AzureWebJobsStorage, which the host takes for a connection string."
  }
  assert {
    condition     = azapi_resource.app.body.properties.functionAppConfig.runtime == { name = "python", version = "3.14" } && azurerm_service_plan.this.sku_name == "FC1"
    error_message = "Expected Python 3.14 on Flex Consumption."
  }
  assert {
    condition     = azapi_resource.app.body.properties.functionAppConfig.scaleAndConcurrency == { instanceMemoryMB = 2048, maximumInstanceCount = 40 }
    error_message = "Expected the limits that were set."
  }
}

run "where_a_job_does_their_work_the_functions_rest_and_leave_it_the_messages" {
  command = plan
  variables {
    job = "clinicb-job"
  }
  assert {
    condition     = { for name, value in output.settings : name => value if startswith(name, "AzureWebJobs.") } == { "AzureWebJobs.on_object.Disabled" = "true", "AzureWebJobs.on_timer.Disabled" = "true" }
    error_message = "Expected two functions that nothing calls."
  }
  assert {
    condition     = azurerm_eventgrid_system_topic_event_subscription.this[0].storage_queue_endpoint[0].queue_message_time_to_live_in_seconds == 3600
    error_message = "Expected that no message starts a job for longer than an hour."
  }
  assert {
    condition     = output.queue == { url = "https://fedbuckethost.queue.example/objects", name = "objects", account = "fedbuckethost" }
    error_message = "Expected the queue that gets the events."
  }
}

run "a_time_limit_is_written_as_the_host_reads_it" {
  command = plan
  variables {
    time_limit_seconds = 5445
  }
  assert {
    condition     = output.settings.AzureFunctionsJobHost__functionTimeout == "01:30:45"
    error_message = "Expected hours, minutes and seconds."
  }
}

run "a_client_of_one_federation_bounds_its_bill" {
  command = plan
  variables {
    max_instances = 1
  }
  assert {
    condition     = azapi_resource.app.body.properties.functionAppConfig.scaleAndConcurrency.maximumInstanceCount == 1
    error_message = "Expected one instance."
  }
}

run "another_package_is_published_again" {
  command = plan
  assert {
    condition     = terraform_data.published.triggers_replace[0] == filesha256("main.tf")
    error_message = "Expected the package's hash to decide."
  }
}

run "a_package_that_brings_its_libraries_is_published_as_it_is" {
  command = plan
  variables {
    remote_build = false
  }
  assert {
    condition     = !terraform_data.published.triggers_replace[2] && !output.remote_build
    error_message = "Expected no build."
  }
}

run "new_blobs_that_pass_the_filters_go_into_the_queue" {
  command = plan
  assert {
    condition     = azurerm_eventgrid_system_topic.this[0].source_resource_id == "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/a" && azurerm_eventgrid_system_topic.this[0].topic_type == "Microsoft.Storage.StorageAccounts"
    error_message = "Expected the events of the account that was given."
  }
  assert {
    condition     = azurerm_eventgrid_system_topic_event_subscription.this[0].included_event_types == tolist(["Microsoft.Storage.BlobCreated"]) && azurerm_eventgrid_system_topic_event_subscription.this[0].event_delivery_schema == "EventGridSchema"
    error_message = "Expected new blobs only."
  }
  assert {
    condition     = azurerm_eventgrid_system_topic_event_subscription.this[0].subject_filter[0].subject_begins_with == "/blobServices/default/containers/c/blobs/" && azurerm_eventgrid_system_topic_event_subscription.this[0].subject_filter[0].subject_ends_with == ".json" && azurerm_eventgrid_system_topic_event_subscription.this[0].subject_filter[0].case_sensitive
    error_message = "Expected the subject's beginning and end."
  }
  assert {
    condition     = one(azurerm_eventgrid_system_topic_event_subscription.this[0].advanced_filter[0].string_contains).key == "subject" && one(azurerm_eventgrid_system_topic_event_subscription.this[0].advanced_filter[0].string_contains).values == tolist(["/inbox/"])
    error_message = "Expected what the subject contains."
  }
  assert {
    condition     = azurerm_eventgrid_system_topic_event_subscription.this[0].storage_queue_endpoint[0].queue_name == "objects" && azurerm_eventgrid_system_topic_event_subscription.this[0].storage_queue_endpoint[0].storage_account_id == "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbuckethost"
    error_message = "Expected the queue that the functions read."
  }
  assert {
    condition     = azurerm_eventgrid_system_topic_event_subscription.this[0].retry_policy[0].event_time_to_live == 1440 && azurerm_eventgrid_system_topic_event_subscription.this[0].retry_policy[0].max_delivery_attempts == 30
    error_message = "Expected a day of retries."
  }
  assert {
    condition     = azurerm_eventgrid_system_topic_event_subscription.this[0].storage_blob_dead_letter_destination[0].storage_blob_container_name == "dead-letters" && azurerm_eventgrid_system_topic_event_subscription.this[0].delivery_identity[0].type == "SystemAssigned" && azurerm_eventgrid_system_topic_event_subscription.this[0].dead_letter_identity[0].type == "SystemAssigned"
    error_message = "Expected dead letters, and delivery by identity."
  }
}

run "dead_letters_have_an_account_that_holds_nothing_else" {
  command = plan
  assert {
    condition     = azurerm_eventgrid_system_topic_event_subscription.this[0].storage_blob_dead_letter_destination[0].storage_account_id == module.dead_letters[0].id && module.dead_letters[0].id != module.host.id
    error_message = "Expected dead letters outside the account of the code package."
  }
  assert {
    condition     = module.dead_letters[0].urls == { dead-letters = "az://fedbucketdead/dead-letters" }
    error_message = "Expected one container, since Event Grid may write to the whole account."
  }
  assert {
    condition     = time_sleep.host_roles.create_duration == "300s" && keys(time_sleep.host_roles.triggers) == tolist(["host"])
    error_message = "Expected a wait for the role with which the package is stored."
  }
  assert {
    condition     = time_sleep.event_roles[0].create_duration == "300s" && keys(time_sleep.event_roles[0].triggers) == tolist(["bury", "deliver"])
    error_message = "Expected a wait whenever one of Event Grid's roles is assigned."
  }
}

run "a_topic_that_the_account_has_already_is_taken" {
  command = plan
  variables {
    system_topic = "defenders"
  }
  override_data {
    target          = data.azurerm_eventgrid_system_topic.existing[0]
    override_during = plan
    values          = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.EventGrid/systemTopics/defenders", identity = [{ principal_id = "77777777-7777-4777-8777-777777777777" }] }
  }
  assert {
    condition     = length(azurerm_eventgrid_system_topic.this) == 0 && azurerm_eventgrid_system_topic_event_subscription.this[0].system_topic == "defenders"
    error_message = "Expected no second topic, for an account takes one."
  }
  assert {
    condition     = alltrue([for each in azurerm_role_assignment.events : each.principal_id == "77777777-7777-4777-8777-777777777777"]) && one(azurerm_monitor_metric_alert.dead_letters[0].scopes) == "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.EventGrid/systemTopics/defenders"
    error_message = "Expected the topic's own identity to deliver, and its dead letters to be told."
  }
}

run "a_topic_without_an_identity_is_refused" {
  command = plan
  variables {
    system_topic = "defenders"
  }
  override_data {
    target          = data.azurerm_eventgrid_system_topic.existing[0]
    override_during = plan
    values          = { id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.EventGrid/systemTopics/defenders", identity = [] }
  }
  expect_failures = [data.azurerm_eventgrid_system_topic.existing]
}

run "the_functions_have_rights_in_their_own_account_only" {
  command = plan
  assert {
    condition = { for name, each in azurerm_role_assignment.this : name => "${each.role_definition_name} on ${each.scope}" } == {
      host    = "Storage Blob Data Owner on /subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbuckethost"
      measure = "Storage Queue Data Reader on /subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbuckethost/queueServices/default/queues/objects"
      poison  = "Storage Queue Data Message Sender on /subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbuckethost/queueServices/default/queues/objects-poison"
      log     = "Monitoring Metrics Publisher on /subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Insights/components/insights"
    }
    error_message = "Expected these rights and no other."
  }
  assert {
    condition     = alltrue([for each in azurerm_role_assignment.this : each.principal_id == "22222222-2222-4222-8222-222222222222"])
    error_message = "Expected the functions' identity."
  }
  assert {
    condition = { for name, each in azurerm_role_assignment.events : name => "${each.role_definition_name} on ${each.scope}" } == {
      deliver = "Storage Queue Data Message Sender on /subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbuckethost"
      bury    = "Storage Blob Data Contributor on /subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbucketdead"
    }
    error_message = "Expected that events may be put into the queue and buried, and no more."
  }
}

run "a_message_can_be_hidden_for_longer_given_back_and_put_back" {
  command = plan
  assert {
    condition     = toset(azurerm_role_definition.take.permissions[0].data_actions) == toset([for action in ["read", "process/action", "write", "add/action", "delete"] : "Microsoft.Storage/storageAccounts/queueServices/queues/messages/${action}"]) && length(azurerm_role_definition.take.permissions[0].actions) == 0
    error_message = "Expected to get, update, delete and add messages, and no right to the queue itself."
  }
  assert {
    condition     = azurerm_role_assignment.take.role_definition_id == "/role/take" && azurerm_role_assignment.take.scope == "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Storage/storageAccounts/fedbuckethost/queueServices/default/queues/objects" && azurerm_role_assignment.take.principal_id == "22222222-2222-4222-8222-222222222222"
    error_message = "Expected the functions' identity to take from their own queue only."
  }
}

run "google_needs_an_audience_and_nobody_else_does" {
  command = plan
  assert {
    condition     = length(azuread_application.google) == 0 && length(azuread_service_principal.google) == 0 && output.audience == null
    error_message = "Expected no application."
  }
}

run "tokens_for_google_are_of_version_1_which_the_trust_names" {
  command = plan
  variables {
    asserts_to_google = true
  }
  assert {
    condition     = azuread_application.google[0].api[0].requested_access_token_version == 1 && azuread_application.google[0].sign_in_audience == "AzureADMyOrg" && length(azuread_application.google[0].password) == 0
    error_message = "Expected an application that is an audience and nothing else."
  }
  assert {
    condition     = alltrue([for owners in [azuread_application.google[0].owners, azuread_service_principal.google[0].owners] : toset(owners) == toset(["aaaaaaaa-aaaa-4aaa-8aaa-aaaaaaaaaaaa"])])
    error_message = "Expected whoever applies to own the application and its service principal."
  }
  assert {
    condition     = azuread_application_identifier_uri.google[0].identifier_uri == "api://99999999-9999-4999-8999-999999999999" && output.audience == azuread_application_identifier_uri.google[0].identifier_uri
    error_message = "Expected the URI that every tenant takes: the application's own id."
  }
}

run "an_audience_can_be_known_beforehand" {
  command = plan
  variables {
    audience = "api://11111111-1111-4111-8111-111111111111/fedbucket"
  }
  assert {
    condition     = output.audience == "api://11111111-1111-4111-8111-111111111111/fedbucket" && length(azuread_application.google) == 0
    error_message = "Expected the audience, and no application yet."
  }
}

run "one_rule_tells_everything_and_is_told_apart_by_what_it_found" {
  command = plan
  assert {
    condition = alltrue([for each in [
      "Message matches regex @': rejected, [a-z-]+: ', 'an update was rejected',",
      "Message has 'MaxDequeueCount', 'an event was dead-lettered',",
      "Success == false", "Failures > 3", "'a handler keeps failing'", "AppRoleName == 'fedbucket'",
    ] : strcontains(one(azurerm_monitor_scheduled_query_rules_alert_v2.this[0].criteria).query, each)])
    error_message = "Expected what was asked for, failures and events that were given up, in the log of this app."
  }
  assert {
    condition     = one(one(azurerm_monitor_scheduled_query_rules_alert_v2.this[0].criteria).dimension).name == "Alert" && one(azurerm_monitor_scheduled_query_rules_alert_v2.this[0].criteria).threshold == 0
    error_message = "Expected a mail for each kind."
  }
  assert {
    condition     = azurerm_monitor_scheduled_query_rules_alert_v2.this[0].auto_mitigation_enabled
    error_message = "Expected one notification per condition, not one per evaluation."
  }
  assert {
    condition     = length(azurerm_monitor_scheduled_query_rules_alert_v2.this) == 1 && azurerm_monitor_scheduled_query_rules_alert_v2.this[0].evaluation_frequency == "PT15M"
    error_message = "Expected one rule, and not the dearest period."
  }
  assert {
    condition     = strcontains(azurerm_monitor_scheduled_query_rules_alert_v2.this[0].description, "an update was rejected: Look.") && azurerm_monitor_scheduled_query_rules_alert_v2.this[0].action[0].action_groups == tolist(["/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Insights/actionGroups/group"])
    error_message = "Expected somebody to be told, and what to do."
  }
  assert {
    condition     = one(azurerm_monitor_metric_alert.dead_letters[0].criteria).metric_name == "DeadLetteredCount" && one(azurerm_monitor_metric_alert.dead_letters[0].action).action_group_id == "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Insights/actionGroups/group"
    error_message = "Expected an alert on dead letters."
  }
  assert {
    condition     = one(azurerm_monitor_action_group.this[0].email_receiver).email_address == "ops@example.org"
    error_message = "Expected somebody to be told."
  }
}

run "where_a_job_does_their_work_its_outcomes_are_told_and_no_failed_executions" {
  command = plan
  variables {
    job = "clinicb-job"
  }
  assert {
    condition = one(azurerm_monitor_scheduled_query_rules_alert_v2.this[0].criteria).query == join("\n", [
      "union isfuzzy=true (ContainerAppConsoleLogs | where ContainerGroupName startswith 'clinicb-job-' and ingestion_time() > ago(16m) | extend Message = Log)",
      "| extend Alert = case(",
      "    Message matches regex @': rejected, [a-z-]+: ', 'an update was rejected',",
      "    Message contains '\"outcome\": \"failed\"', 'a handler keeps failing',",
      "    '')",
      "| where Alert != ''",
    ])
    error_message = "Expected what was asked for, and outcomes that are failures, in the log of the job."
  }
}

run "a_line_that_comes_late_is_told" {
  command = plan
  assert {
    condition     = length(regexall("ingestion_time\\(\\) > ago\\(16m\\)", one(azurerm_monitor_scheduled_query_rules_alert_v2.this[0].criteria).query)) == 2 && azurerm_monitor_scheduled_query_rules_alert_v2.this[0].window_duration == "PT1H"
    error_message = "Expected lines to count by when they came, in a window much longer than the period."
  }
}

run "ago_takes_literals_only" {
  command = plan
  assert {
    condition     = toset(flatten(regexall("ago\\(([^)]*)\\)", one(azurerm_monitor_scheduled_query_rules_alert_v2.this[0].criteria).query))) == toset(["16m"])
    error_message = "Expected no expression inside ago(): log alerts do not support one."
  }
}

run "without_alerts_there_is_none_to_pay_for" {
  command = plan
  variables {
    alerts = null
  }
  assert {
    condition     = length(azurerm_monitor_scheduled_query_rules_alert_v2.this) + length(azurerm_monitor_metric_alert.dead_letters) + length(azurerm_monitor_action_group.this) == 0
    error_message = "Expected no alerts."
  }
}

run "without_an_account_to_watch_there_is_only_the_timer" {
  command = plan
  variables {
    watch = null
  }
  assert {
    condition     = length(azurerm_eventgrid_system_topic.this) == 0 && length(azurerm_eventgrid_system_topic_event_subscription.this) == 0 && length(azurerm_role_assignment.events) == 0 && length(module.dead_letters) == 0 && length(azurerm_monitor_metric_alert.dead_letters) == 0
    error_message = "Expected no events."
  }
}

run "a_name_with_a_hyphen_is_refused" {
  command = plan
  variables {
    name = "fed-bucket"
  }
  expect_failures = [var.name]
}

run "a_name_too_short_for_a_log_workspace_is_refused" {
  command = plan
  variables {
    name = "fed"
  }
  expect_failures = [var.name]
}

run "a_package_that_is_not_there_is_refused" {
  command = plan
  variables {
    package = "no-such.zip"
  }
  expect_failures = [var.package]
}

run "a_schedule_without_seconds_is_refused" {
  command = plan
  variables {
    schedule = "*/10 * * * *"
  }
  expect_failures = [var.schedule]
}

run "memory_in_between_is_refused" {
  command = plan
  variables {
    memory_mb = 1024
  }
  expect_failures = [var.memory_mb]
}

run "a_time_limit_of_a_day_is_refused" {
  command = plan
  variables {
    time_limit_seconds = 86400
  }
  expect_failures = [var.time_limit_seconds]
}

run "no_instances_at_all_are_refused" {
  command = plan
  variables {
    max_instances = 0
  }
  expect_failures = [var.max_instances]
}

run "an_address_without_an_at_is_refused" {
  command = plan
  variables {
    alert_emails = ["ops"]
  }
  expect_failures = [var.alert_emails]
}

run "an_alert_can_match_a_structured_event" {
  command = plan
  variables {
    alerts = { waiting = { event = "approval_waiting", title = "a study waits for approval", action = "Review it." } }
  }
  assert {
    condition     = strcontains(azurerm_monitor_scheduled_query_rules_alert_v2.this[0].criteria[0].query, "Message contains '\"event_type\": \"approval_waiting\"', 'a study waits for approval',")
    error_message = "Expected a filter on the event's type."
  }
}

run "a_timer_that_has_stopped_raises_an_alert" {
  command = plan
  assert {
    condition     = one(azurerm_monitor_scheduled_query_rules_alert_v2.timer_stopped[0].criteria).query == "AppRequests | where AppRoleName == 'fedbucket' and Name endswith 'on_timer'"
    error_message = "Expected the calls of this app's timer."
  }
  assert {
    condition     = [for each in azurerm_monitor_scheduled_query_rules_alert_v2.timer_stopped : "${each.criteria[0].operator} ${each.criteria[0].threshold} in ${each.window_duration}"] == ["LessThan 1 in PT2H"]
    error_message = "Expected an alert on two hours without one."
  }
}

run "with_a_job_the_alert_watches_its_log_and_not_the_disabled_timer" {
  command = plan
  variables {
    job = "clinicb-job"
  }
  assert {
    condition     = [for each in azurerm_monitor_scheduled_query_rules_alert_v2.timer_stopped : "${each.criteria[0].query} in ${each.window_duration}"] == ["ContainerAppConsoleLogs | where ContainerGroupName startswith 'clinicb-job-' in P2D"]
    error_message = "Expected the job's log of two days."
  }
}

run "without_alerts_the_timer_has_none" {
  command = plan
  variables {
    alerts = null
  }
  assert {
    condition     = length(azurerm_monitor_scheduled_query_rules_alert_v2.timer_stopped) == 0
    error_message = "Expected no alert."
  }
}

run "the_app_joins_a_subnet" {
  command = plan
  variables {
    subnet_id = "/subscriptions/00000000-0000-4000-8000-000000000000/resourceGroups/g/providers/Microsoft.Network/virtualNetworks/n/subnets/s"
  }
  assert {
    condition     = azapi_resource.app.body.properties.virtualNetworkSubnetId == var.subnet_id
    error_message = "Expected VNet integration."
  }
}

run "publishing_is_followed_by_a_check" {
  command = plan
  assert {
    condition     = length(terraform_data.registered) == 1
    error_message = "Expected a check that the functions are registered."
  }
}

run "disabled_functions_need_no_check" {
  command = plan
  variables {
    job = "clinicb-job"
  }
  assert {
    condition     = length(terraform_data.registered) == 0
    error_message = "Expected none with a job."
  }
}
