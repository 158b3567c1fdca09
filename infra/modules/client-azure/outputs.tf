output "cards" {
  description = "This client's card for each parent, by the parent's name here. It holds only public identifiers, and not the federations."
  value = { for name, parent in var.parents : name => {
    gcp = null
    azure = {
      tenant    = data.azurerm_client_config.this.tenant_id
      principal = azurerm_user_assigned_identity.this.principal_id
      audience  = contains(keys(local.foreign_parents), name) ? "api://${azuread_application.member[name].client_id}" : module.functions.audience
    }
    inbox = !contains(keys(local.inbox_writers), name) ? null : {
      bucket   = module.storage.urls["inbox"]
      tenant   = parent.gcp == null ? null : module.trust[name].tenant
      client   = parent.gcp == null ? null : module.trust[name].client
      provider = null
    }
  } }
}

output "state" {
  description = "URL of the private state."
  value       = module.storage.urls["state"]
}

output "settings" {
  description = "The text of the functions' `client.toml`, which `fedbucket privacy open` also accepts."
  value       = module.functions.settings.FEDBUCKET_CLIENT
}

output "function_app" {
  description = "Name of the function app."
  value       = module.functions.name
}

output "storage_account_id" {
  description = "Resource id of the account that holds private state, inbox and approvals, but no masking keys."
  value       = module.storage.id
}
