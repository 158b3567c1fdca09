# The parent on Azure: its container, the functions that run the rounds, and each client's permissions on its prefix.

locals {
  container   = "parent"
  audience    = "api://${data.azurerm_client_config.this.tenant_id}/${var.name}" # the first card names it before any client is known
  consortiums = toset(flatten([for client in var.clients : tolist(client.consortiums)]))
  enabled_alerts = merge(
    { for name, alert in local.alerts : name => merge(alert, { pattern = module.contract.log_patterns[name], event = null }) },
    { for name, alert in module.contract.study_alerts.parent : name => merge(alert, { pattern = null }) if var.study_alerts },
  )
  alerts = {
    rejected = { title = "an update was rejected", action = "The log and the site's receipt for that round give the code and what was expected." }
    late     = { title = "a round is past its deadline", action = "Too few sites have answered: `fedbucket status` lists them. A consortium's study waits. In a stand-alone study, the round is void at twice the deadline." }
  }
  inboxes_in_gcp = [for client in var.clients : client.inbox if startswith(try(client.inbox.bucket, ""), "gs://")]
}

data "azurerm_client_config" "this" {}

module "contract" {
  source        = "../contract"
  consortiums   = local.consortiums
  container     = local.container
  staged_blocks = var.staged_blocks
  identities = [for inbox in local.inboxes_in_gcp : {
    trust    = "azure-to-gcp"
    bucket   = inbox.bucket
    provider = inbox.provider
    resource = module.functions.audience
  }]
}

module "storage" {
  source               = "../storage-azure"
  name                 = var.name
  resource_group_name  = var.resource_group_name
  location             = var.location
  access_logs          = var.access_logs
  containers           = [local.container]
  replication          = var.replication
  customer_managed_key = var.customer_managed_key
  retention            = var.retention
  old_version_days     = var.old_version_days
  soft_delete_days     = var.soft_delete_days
  allow_destroy        = var.allow_destroy
  tags                 = var.tags
}

# on_object and on_timer share one app and one identity, because the sweep does everything that the handlers do.
resource "azurerm_user_assigned_identity" "this" {
  name                = var.name
  resource_group_name = var.resource_group_name
  location            = var.location
  tags                = var.tags
}

# Built-in roles that create blobs also delete them.
resource "azurerm_role_definition" "create" {
  name              = "fedbucket ${var.name}: create and read"
  scope             = "/subscriptions/${data.azurerm_client_config.this.subscription_id}/resourceGroups/${var.resource_group_name}"
  description       = "Create blobs and read them; neither overwrite nor delete${var.staged_blocks ? ", as far as blobs of up to 5,000 MiB go" : ""}"
  assignable_scopes = ["/subscriptions/${data.azurerm_client_config.this.subscription_id}/resourceGroups/${var.resource_group_name}"]
  permissions {
    actions      = []
    data_actions = module.contract.actions.create
  }
}

resource "azurerm_role_assignment" "parent" {
  scope              = module.storage.container_ids[local.container]
  role_definition_id = azurerm_role_definition.create.role_definition_resource_id
  principal_id       = azurerm_user_assigned_identity.this.principal_id
  principal_type     = "ServicePrincipal"
}

module "functions" {
  source               = "../functions-azure"
  name                 = var.name
  resource_group_name  = var.resource_group_name
  location             = var.location
  customer_managed_key = var.customer_managed_key
  subnet_id            = var.subnet_id
  access_logs          = var.access_logs
  package              = var.package
  remote_build         = var.remote_build
  identity = {
    id           = azurerm_user_assigned_identity.this.id
    client_id    = azurerm_user_assigned_identity.this.client_id
    principal_id = azurerm_user_assigned_identity.this.principal_id
  }
  asserts_to_google  = length(local.inboxes_in_gcp) > 0
  audience           = local.audience
  watch              = merge(module.contract.event_filters.parent, { account_id = module.storage.id })
  system_topic       = var.system_topic
  schedule           = var.schedule
  memory_mb          = var.memory_mb
  time_limit_seconds = var.time_limit_seconds
  max_instances      = var.max_instances
  alerts             = var.alerts ? local.enabled_alerts : null
  alert_emails       = var.alert_emails
  tags               = var.tags
  settings = {
    FEDBUCKET_PARENT = <<-EOT
      bucket = ${jsonencode(module.storage.urls[local.container])}
      time_limit = "${var.time_limit_seconds}s"
      workers = 1

      ${module.contract.identities_toml}
    EOT
  }
}
