# A client on Azure: private state that no other party can access, an optional inbox, and the functions that train.

locals {
  containers  = concat(["state"], local.has_inbox ? ["inbox"] : [], local.is_member ? ["approvals"] : [])
  job         = "${var.name}-job"
  consortiums = toset(flatten([for parent in var.parents : tolist(parent.consortiums)]))
  enabled_alerts = merge(
    { for name, alert in local.alerts : name => merge(alert, { pattern = module.contract.log_patterns[name], event = null }) },
    { for name, alert in module.contract.study_alerts.client : name => merge(alert, { pattern = null }) if var.study_alerts },
  )
  alerts = {
    budget   = { title = "a privacy budget is spent", action = "The site skips rounds that its budget cannot afford. `fedbucket privacy ledger` shows the charges. Only the data owner should grant more." }
    refused  = { title = "a study was refused", action = "Nothing was sent. The log names what differs from the agreement in client.toml, or from the approval." }
    left_out = { title = "an update was not averaged", action = "The ticket reports how the site's last round ended: rejected (with a code), absent, withdrawn (skipped) or void." }
  }
}

data "azurerm_client_config" "this" {}

module "contract" {
  source        = "../contract"
  consortiums   = local.consortiums
  federations   = toset(flatten([for parent in var.parents : tolist(parent.federations)]))
  container     = "inbox"
  staged_blocks = var.staged_blocks
  identities    = concat(local.google_identities, local.tenant_identities)
}

locals {
  google_identities = [for parent in var.parents : {
    trust    = "azure-to-gcp"
    bucket   = parent.bucket
    provider = parent.access.provider
    resource = module.functions.audience
  } if parent.gcp != null && parent.access != null]
  tenant_identities = [for name, parent in local.foreign_parents : {
    trust  = "azure-to-azure"
    bucket = parent.bucket
    tenant = parent.azure.tenant
    client = azuread_application.member[name].client_id
  }]
}

module "storage" {
  source               = "../storage-azure"
  name                 = var.name
  resource_group_name  = var.resource_group_name
  location             = var.location
  access_logs          = var.access_logs
  containers           = local.containers
  replication          = var.replication
  customer_managed_key = var.customer_managed_key
  retention            = var.retention
  expiring             = [for folder in values(module.contract.folders.checkpoints) : "state/${folder}"] # checkpoints hold weights without noise
  soft_delete_days     = var.soft_delete_days
  allow_destroy        = var.allow_destroy
  tags                 = var.tags
}

# on_object and on_timer share one app and one identity, because the sweep does everything that the handler does.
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

resource "azurerm_role_assignment" "state" {
  scope              = module.storage.container_ids["state"]
  role_definition_id = azurerm_role_definition.create.role_definition_resource_id
  principal_id       = azurerm_user_assigned_identity.this.principal_id
  principal_type     = "ServicePrincipal"
}

resource "azurerm_role_assignment" "read" {
  for_each = merge(
    local.has_inbox ? { inbox = module.storage.container_ids["inbox"] } : {},
    local.is_member ? { approvals = module.storage.container_ids["approvals"] } : {},
    var.data_container_id == null ? {} : { data = var.data_container_id },
  )
  scope                = each.value
  role_definition_name = "Storage Blob Data Reader"
  principal_id         = azurerm_user_assigned_identity.this.principal_id
  principal_type       = "ServicePrincipal"
}

resource "azurerm_role_assignment" "secrets" {
  for_each             = var.secrets
  scope                = each.value
  role_definition_name = "Key Vault Secrets User"
  principal_id         = azurerm_user_assigned_identity.this.principal_id
  principal_type       = "ServicePrincipal"
}

locals {
  # Derived from the role assignments, so that access is granted before a secret is used.
  # Parts 8 and 10 of a secret's resource id are the names of its vault and of the secret itself.
  secrets = { for name, assignment in azurerm_role_assignment.secrets : name =>
    "https://${split("/", assignment.scope)[8]}.vault.azure.net/secrets/${split("/", assignment.scope)[10]}"
  }
  settings = join("\n", concat(
    ["state = ${jsonencode(module.storage.urls["state"])}", "time_limit = \"${var.time_limit_seconds}s\""],
    local.has_inbox ? ["inbox = ${jsonencode(module.storage.urls["inbox"])}"] : [],
    local.member_settings,
    [var.client_toml, module.contract.identities_toml],
  ))
}

module "job" {
  source              = "../client-azure-job"
  count               = var.job == null ? 0 : 1
  name                = local.job
  resource_group_name = var.resource_group_name
  location            = var.location
  image               = var.job.image
  registry            = var.job.registry
  identity = {
    id           = azurerm_user_assigned_identity.this.id
    client_id    = azurerm_user_assigned_identity.this.client_id
    principal_id = azurerm_user_assigned_identity.this.principal_id
  }
  settings     = local.settings
  secrets      = local.secrets
  queue        = local.has_inbox ? module.functions.queue : null
  workspace_id = module.functions.workspace_id
  profile      = var.job.profile
  hours        = var.job.hours
  memory_gib   = var.job.memory_gib
  cpu          = var.job.cpu
  tags         = var.tags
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
  remote_build         = false # installing torch would exceed Azure's build time limit
  identity = {
    id           = azurerm_user_assigned_identity.this.id
    client_id    = azurerm_user_assigned_identity.this.client_id
    principal_id = azurerm_user_assigned_identity.this.principal_id
  }
  asserts_to_google  = anytrue([for parent in var.parents : parent.gcp != null])
  watch              = local.has_inbox ? merge(module.contract.event_filters.client, { account_id = module.storage.id }) : null
  system_topic       = var.system_topic
  schedule           = var.schedule
  job                = var.job == null ? null : local.job
  memory_mb          = var.memory_mb
  time_limit_seconds = var.time_limit_seconds
  max_instances      = var.max_instances
  alerts             = var.alerts ? local.enabled_alerts : null
  alert_emails       = var.alert_emails
  tags               = var.tags
  settings = merge(
    { FEDBUCKET_CLIENT = local.settings },
    { for name, uri in local.secrets : name => "@Microsoft.KeyVault(SecretUri=${uri})" },
  )
}
