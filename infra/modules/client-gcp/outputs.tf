output "cards" {
  description = "This client's card for each parent, by the parent's name here. It holds only public identifiers, and not the federations."
  value = { for name, parent in var.parents : name => {
    gcp   = { service_account = google_service_account.this.email, unique_id = google_service_account.this.unique_id }
    azure = null
    inbox = !var.inbox ? null : {
      bucket   = module.inbox[0].url
      tenant   = null
      client   = null
      provider = parent.azure == null ? null : module.trust[parent.azure.tenant].provider
    }
  } }
}

output "state" {
  description = "URL of the private state."
  value       = module.state.url
}

output "settings" {
  description = "The text of the functions' `client.toml`, which `fedbucket privacy open` also accepts."
  value       = module.functions.environment.FEDBUCKET_CLIENT
}

output "functions" {
  description = "Names of the functions, by entry point."
  value       = module.functions.functions
}
