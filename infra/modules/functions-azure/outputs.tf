output "name" {
  description = "Name of the function app."
  value       = azapi_resource.app.name
}

output "audience" {
  description = "The audience of the identity's tokens for Google Cloud: the `resource` of an `[[identity]]` table; null if it needs none."
  value       = local.audience
}

output "settings" {
  description = "App settings of the functions."
  value       = local.settings
}

output "watched" {
  description = "The value of `watch`: what triggers `on_object`; null for nothing."
  value       = var.watch
}

output "remote_build" {
  description = "Whether Azure installs what the package's `requirements.txt` names."
  value       = var.remote_build
}

output "alerts" {
  description = "The pattern or event of each alert, by name; null for no alerts."
  value       = var.alerts == null ? null : { for name, alert in var.alerts : name => coalesce(alert.event, alert.pattern) }
}

output "workspace_id" {
  description = "The Log Analytics workspace of the functions' log."
  value       = azurerm_log_analytics_workspace.this.id
}

output "queue" {
  description = "The queue that gets a message for each new blob: its URL, its name and its account's name."
  value       = { url = "${module.host.endpoints.queue}${local.queue}", name = local.queue, account = local.host_account }
}
