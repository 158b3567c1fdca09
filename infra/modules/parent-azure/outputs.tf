locals {
  card = {
    bucket = module.storage.urls[local.container]
    gcp    = null
    azure = {
      tenant    = data.azurerm_client_config.this.tenant_id
      principal = azurerm_user_assigned_identity.this.principal_id
      audience  = local.audience
    }
  }
}

output "bucket" {
  description = "URL of the parent bucket, for `fedbucket start`, `status` and `verify`."
  value       = module.storage.urls[local.container]
}

output "card" {
  description = "The parent's card for a client that it does not know yet. Public identifiers only."
  value       = merge(local.card, { access = null })
}

output "cards" {
  description = "The parent's card for each client, by id: `card`, plus the trust that gives the client's functions access. Public identifiers only."
  value = { for id, client in var.clients : id => merge(local.card, {
    access = client.gcp == null ? null : { tenant = module.trust[id].tenant, client = module.trust[id].client, provider = null }
  }) }
}

output "settings" {
  description = "The text of the functions' `parent.toml`."
  value       = module.functions.settings.FEDBUCKET_PARENT
}

output "function_app" {
  description = "Name of the function app."
  value       = module.functions.name
}
