# Training as a job: a container that answers rounds while a study makes progress. It may train for days, and on a
# GPU.

data "azurerm_client_config" "this" {}

locals {
  resource_group_id = "/subscriptions/${data.azurerm_client_config.this.subscription_id}/resourceGroups/${var.resource_group_name}"
  # Without any workload profile, the environment would be of an older type with half the resource limits.
  profiles = merge({ Consumption = "Consumption" }, var.profile == null ? {} : { training = var.profile })
  secrets  = { for name in keys(var.secrets) : name => lower(replace(name, "_", "-")) }
  # Every poll is billed, including its GPU, and with tickets it rarely finds work.
  schedule       = coalesce(var.schedule, var.queue == null ? "*/30 * * * *" : "0 */2 * * *")
  single_replica = { parallelism = 1, replicaCompletionCount = 1 }

  # The time between scheduled executions. `try` returns the first expression whose cron pattern matches.
  interval_minutes = try(
    tonumber(regex("^[*]/([0-9]+) ", local.schedule)[0]),   # every N minutes
    60 * regex("^[0-9]+ [*]/([0-9]+) ", local.schedule)[0], # every N hours
    local.is_hourly ? 60 : local.fallback_minutes,
  )
  is_hourly        = can(regex("^[0-9]+ [*] ", local.schedule))
  fallback_minutes = startswith(local.schedule, "* ") ? 1 : 30 # every minute, or an unrecognised schedule

  # An execution polls until the next one is due, and stops a minute before its own time limit.
  poll_seconds = max(0, floor(min(60 * local.interval_minutes, var.hours * 3600 - 60)))
  # A job has only one trigger, so there are two jobs with the same image.
  triggers = merge(
    { timer = { triggerType = "Schedule", scheduleTriggerConfig = merge(local.single_replica, { cronExpression = local.schedule }) } },
    var.queue == null ? {} : { ticket = { triggerType = "Event", eventTriggerConfig = merge(local.single_replica, { scale = {
      minExecutions   = 0
      maxExecutions   = 1 # one execution covers every federation, so no second one starts while it runs
      pollingInterval = 60
      rules = [{
        name     = "tickets"
        type     = "azure-queue"
        identity = var.identity.id
        metadata = { accountName = var.queue.account, queueName = var.queue.name, queueLength = "1" }
      }]
    } }) } },
  )
}

# Uses azapi, because azurerm's resource requires a machine count for each profile, and consumption profiles have none.
resource "azapi_resource" "environment" {
  type      = "Microsoft.App/managedEnvironments@2025-01-01"
  name      = var.name
  parent_id = local.resource_group_id
  location  = var.location
  tags      = var.tags
  body = {
    properties = {
      appLogsConfiguration = { destination = "azure-monitor" } # "log-analytics" would authenticate with the workspace's key, which is disabled
      workloadProfiles     = [for name, type in local.profiles : { name = name, workloadProfileType = type }]
    }
  }
}

resource "azurerm_monitor_diagnostic_setting" "log" {
  name                           = var.name
  target_resource_id             = azapi_resource.environment.id
  log_analytics_workspace_id     = var.workspace_id
  log_analytics_destination_type = "Dedicated"
  dynamic "enabled_log" {
    for_each = ["ContainerAppConsoleLogs", "ContainerAppSystemLogs"]
    content {
      category = enabled_log.value
    }
  }
}

# Uses azapi, because the scale rules of azurerm's resource support only secrets, not an identity. An execution skips a
# round that another one is training, which it sees from the attempt markers in private state.
resource "azapi_resource" "job" {
  for_each  = local.triggers
  type      = "Microsoft.App/jobs@2025-01-01"
  name      = "${var.name}-${each.key}"
  parent_id = local.resource_group_id
  location  = var.location
  tags      = var.tags

  identity {
    type         = "UserAssigned"
    identity_ids = [var.identity.id]
  }

  body = {
    properties = {
      environmentId       = azapi_resource.environment.id
      workloadProfileName = var.profile == null ? "Consumption" : "training"
      configuration = merge(each.value, {
        replicaTimeout    = var.hours * 3600
        replicaRetryLimit = 10 # paused training exits with 75, which counts as a failure; the retry resumes it
        registries        = [{ server = var.registry.server, identity = var.identity.id }]
        secrets           = [for name, uri in var.secrets : { name = local.secrets[name], keyVaultUrl = uri, identity = var.identity.id }]
      })
      template = {
        containers = [{
          name      = "client"
          image     = "${var.registry.server}/${var.image}"
          resources = { cpu = var.cpu, memory = "${var.memory_gib}Gi" }
          env = concat(
            [{ name = "FEDBUCKET_CLIENT", value = var.settings }],
            [{ name = "AZURE_CLIENT_ID", value = var.identity.client_id }], # selects the identity for the SDK
            # If there is a job for tickets, only that job keeps polling.
            [{ name = "FEDBUCKET_POLL_SECONDS", value = tostring(each.key == "timer" && var.queue != null ? 0 : local.poll_seconds) }],
            [for name, secret in local.secrets : { name = name, secretRef = secret }],
            # The queue that the job empties, because its messages would otherwise restart the job.
            each.key == "ticket" ? [{ name = "FEDBUCKET_QUEUE_URL", value = var.queue.url }] : [],
          )
        }]
      }
    }
  }

  depends_on = [azurerm_role_assignment.pull, azurerm_role_assignment.pull_abac]
}

resource "azurerm_role_assignment" "pull" {
  scope                = var.registry.id
  role_definition_name = "AcrPull"
  principal_id         = var.identity.principal_id
  principal_type       = "ServicePrincipal"
}

# A registry in ABAC mode ignores AcrPull. With both roles, the job also survives a change of the mode.
resource "azurerm_role_assignment" "pull_abac" {
  scope                = var.registry.id
  role_definition_name = "Container Registry Repository Reader"
  principal_id         = var.identity.principal_id
  principal_type       = "ServicePrincipal"
}
