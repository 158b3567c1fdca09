# A consortium member's additional containers: one for approvals, which people write and the functions only read, and
# one for masking keys, the only one in which the functions may delete.

locals {
  is_member = length(local.consortiums) > 0
  approvers = local.is_member ? var.approvers : toset([])
  member_settings = flatten([for store in module.masking_keys : [
    "approvals = ${jsonencode(module.storage.urls["approvals"])}",
    "masking_keys = ${jsonencode(store.urls["keys"])}",
  ]])
}

# Versioning and soft delete apply to a whole account, so the keys need their own.
module "masking_keys" {
  source               = "../storage-azure"
  count                = local.is_member ? 1 : 0
  name                 = "${var.name}keys"
  resource_group_name  = var.resource_group_name
  location             = var.location
  access_logs          = var.access_logs
  containers           = ["keys"]
  replication          = var.replication
  customer_managed_key = var.customer_managed_key
  erasable             = true # a restored key would unmask past uploads
  allow_destroy        = true
  tags                 = var.tags
}

resource "azurerm_role_definition" "masking_keys" {
  count             = local.is_member ? 1 : 0
  name              = "fedbucket ${var.name}: masking keys"
  scope             = azurerm_role_definition.create.scope
  description       = "Create, read, list and delete blobs"
  assignable_scopes = [azurerm_role_definition.create.scope]
  permissions {
    actions = []
    data_actions = [for action in ["read", "add/action", "delete"] :
      "Microsoft.Storage/storageAccounts/blobServices/containers/blobs/${action}"
    ]
  }
}

resource "azurerm_role_assignment" "masking_keys" {
  count              = local.is_member ? 1 : 0
  scope              = module.masking_keys[0].container_ids["keys"]
  role_definition_id = azurerm_role_definition.masking_keys[0].role_definition_resource_id
  principal_id       = azurerm_user_assigned_identity.this.principal_id
  principal_type     = "ServicePrincipal"
}

resource "azurerm_role_assignment" "approve" {
  for_each           = local.approvers
  scope              = module.storage.container_ids["approvals"]
  role_definition_id = azurerm_role_definition.create.role_definition_resource_id
  principal_id       = each.key
}

resource "azurerm_role_assignment" "reserve" {
  for_each           = local.approvers
  scope              = module.storage.container_ids["state"]
  role_definition_id = azurerm_role_definition.create.role_definition_resource_id
  principal_id       = each.key
  condition_version  = "2.0"
  condition          = module.contract.ledger_conditions.abac
}
