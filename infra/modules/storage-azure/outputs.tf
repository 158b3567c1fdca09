output "id" {
  description = "Resource id of the account."
  value       = azurerm_storage_account.this.id
}

output "name" {
  description = "Name of the account."
  value       = azurerm_storage_account.this.name
}

output "container_ids" {
  description = "Resource id of each container, by its name."
  value       = { for name, container in azurerm_storage_container.this : name => container.id }
}

output "urls" {
  description = "URL of each container, for fedbucket's settings."
  value       = { for name in var.containers : name => "az://${azurerm_storage_account.this.name}/${name}" }
}

output "endpoints" {
  description = "The account's `blob` and `queue` endpoints, each with a trailing slash. They differ between Azure's clouds."
  value       = { blob = azurerm_storage_account.this.primary_blob_endpoint, queue = azurerm_storage_account.this.primary_queue_endpoint }
}

output "old_version_days" {
  description = "Age in days at which previous versions are deleted; null for never."
  value       = var.old_version_days
}

output "keeps_deleted" {
  description = "Whether a deleted blob can be restored, from a version or by soft delete."
  value = anytrue([for properties in azurerm_storage_account.this.blob_properties :
    properties.versioning_enabled || length(properties.delete_retention_policy) + length(properties.container_delete_retention_policy) > 0
  ])
}
