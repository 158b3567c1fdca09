output "functions" {
  description = "Names of the functions, by entry point."
  value       = { for entry_point, function in google_cloudfunctions2_function.this : entry_point => function.name }
}

output "environment" {
  description = "Environment variables of the functions."
  value       = google_cloudfunctions2_function.this["on_timer"].service_config[0].environment_variables
}

output "build_environment" {
  description = "Environment variables of the build."
  value       = google_cloudfunctions2_function.this["on_timer"].build_config[0].environment_variables
}

output "watched" {
  description = "The bucket whose new objects trigger `on_object`; null for none."
  value       = one(distinct([for notification in google_storage_notification.this : notification.bucket]))
}

output "prefixes" {
  description = "Key prefixes of the objects that trigger `on_object`."
  value       = local.prefixes
}

output "max_instances" {
  description = "Maximum number of instances of `on_object`; null without that function."
  value       = try(google_cloudfunctions2_function.this["on_object"].service_config[0].max_instance_count, null)
}

output "quota_instances" {
  description = "The number of instances of `on_object` that fit a new project's quota."
  value       = local.quota_instances
}

output "timer_limit_seconds" {
  description = "Time limit of `on_timer` in seconds."
  value       = local.time_limits.on_timer
}

output "cpu" {
  description = "vCPUs of an instance."
  value       = local.cpu
}

output "alerts" {
  description = "The pattern or event of each alert, by name; null for no alerts at all."
  value       = var.alerts == null ? null : { for name, alert in var.alerts : name => coalesce(alert.event, alert.pattern) }
}

output "kms_key" {
  description = "The key that the images, functions and topics have; null for Google's own keys."
  value       = local.kms_key
}
