# Access to a parent in another Entra tenant, where a managed identity can have no role. The functions sign in there as
# a multi-tenant application, whose only credential is their managed identity. Such a parent gets no permission here.

locals {
  tenant = data.azurerm_client_config.this.tenant_id
  foreign_parents = {
    for name, parent in var.parents : name => parent if(parent.azure == null ? false : parent.azure.tenant != local.tenant)
  }
  inbox_writers = { for name, parent in var.parents : name => parent if var.inbox && !contains(keys(local.foreign_parents), name) }
  has_inbox     = length(local.foreign_parents) == 0 ? var.inbox : length(local.inbox_writers) > 0
}

# One for each parent, because a parent deletes the application's service principal when it removes this client.
resource "azuread_application" "member" {
  for_each         = local.foreign_parents
  display_name     = "fedbucket ${var.name}: member of ${each.key}"
  sign_in_audience = "AzureADMultipleOrgs"
  owners           = [data.azurerm_client_config.this.object_id] # an Application Developer manages only what it owns
  lifecycle {
    ignore_changes = [owners] # a colleague's apply must not replace them
  }
}

resource "azuread_application_federated_identity_credential" "member" {
  # checkov:skip=CKV_AZURE_249: the rule expects a subject of GitHub Actions, but this one is the id of a single managed identity
  for_each       = local.foreign_parents
  application_id = azuread_application.member[each.key].id
  display_name   = "functions"
  issuer         = "https://login.microsoftonline.com/${local.tenant}/v2.0"
  subject        = azurerm_user_assigned_identity.this.principal_id
  audiences      = ["api://AzureADTokenExchange"]
}
