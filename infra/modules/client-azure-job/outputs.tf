output "jobs" {
  description = "Names of the jobs, by trigger: `ticket` or `timer`. `az containerapp job start` starts one manually."
  value       = { for trigger, job in azapi_resource.job : trigger => job.name }
}
