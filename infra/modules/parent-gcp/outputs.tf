locals {
  card = {
    bucket = module.bucket.url
    gcp    = { service_account = google_service_account.this.email, unique_id = google_service_account.this.unique_id }
    azure  = null
  }
}

output "bucket" {
  description = "URL of the parent bucket, for `fedbucket start`, `status` and `verify`."
  value       = module.bucket.url
}

output "card" {
  description = "The parent's card for a client that it does not know yet. Public identifiers only."
  value       = merge(local.card, { access = null })
}

output "cards" {
  description = "The parent's card for each client, by id: `card`, plus the trust that gives the client's functions access. Public identifiers only."
  value = { for id, client in var.clients : id => merge(local.card, {
    access = client.azure == null ? null : { tenant = null, client = null, provider = module.trust[client.azure.tenant].provider }
  }) }
}

output "settings" {
  description = "The text of the functions' `parent.toml`."
  value       = module.functions.environment.FEDBUCKET_PARENT
}

output "functions" {
  description = "Names of the functions, by entry point."
  value       = module.functions.functions
}
