# A parent's permissions here: create and read under inbox/ of its own federations. It has no role on private state or
# data.

module "trust" {
  source              = "../trust-gcp-to-azure"
  for_each            = { for name, parent in var.parents : name => parent.gcp.unique_id if parent.gcp != null && var.inbox }
  name                = "${var.name}-${each.key}"
  resource_group_name = var.resource_group_name
  location            = var.location
  unique_id           = each.value
  tags                = var.tags
}

module "parent_contract" {
  source      = "../contract"
  for_each    = var.parents
  federations = each.value.federations
  consortiums = each.value.consortiums
  container   = "inbox"
  # Tickets need no blocks, but the condition must cover everything that the shared role allows.
  staged_blocks = var.staged_blocks
}

resource "azurerm_role_assignment" "parent" {
  for_each           = local.inbox_writers
  scope              = module.storage.container_ids["inbox"]
  role_definition_id = azurerm_role_definition.create.role_definition_resource_id
  principal_id       = each.value.gcp != null ? module.trust[each.key].principal_id : each.value.azure.principal
  principal_type     = "ServicePrincipal"
  condition_version  = "2.0"
  condition          = module.parent_contract[each.key].abac_conditions.inbox
}
