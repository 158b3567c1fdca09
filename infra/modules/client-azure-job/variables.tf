variable "name" {
  description = "Name of the environment, and prefix of the jobs' names; up to 24 lower-case letters, digits and hyphens."
  type        = string
}

variable "resource_group_name" {
  description = "The client's resource group."
  type        = string
}

variable "location" {
  description = "Azure region."
  type        = string
}

variable "image" {
  description = "Name and tag, in the registry, of the image built from the repository's `Dockerfile` with the organisation's task."
  type        = string
}

variable "registry" {
  description = "The Azure container registry that holds the image: its id, and its server, such as `clinicb.azurecr.io`."
  type        = object({ id = string, server = string })
}

variable "identity" {
  description = "The client's own user-assigned identity, which has its permissions."
  type        = object({ id = string, client_id = string, principal_id = string })
}

variable "settings" {
  description = "The text of the whole `client.toml`, `state` included."
  type        = string
}

variable "secrets" {
  description = "Environment variables from Key Vault, by name: the URLs of secrets that the identity may read."
  type        = map(string)
  default     = {}
}

variable "workspace_id" {
  description = "The Log Analytics workspace for the job's log."
  type        = string
}

variable "queue" {
  description = "The storage queue that gets a message for each ticket: its URL, its name and its account's name. The identity must be allowed to read its length and to clear it. null without tickets."
  type        = object({ url = string, name = string, account = string })
  default     = null
}

variable "schedule" {
  description = "When the job polls, besides being triggered by tickets: cron with five fields, in UTC; null for every two hours, or without tickets every half hour."
  type        = string
  default     = null
}

variable "memory_gib" {
  description = "Memory in GiB. Without a GPU, it must be twice the number of vCPUs."
  type        = number
  default     = 8
}

variable "cpu" {
  description = "vCPUs."
  type        = number
  default     = 4
}

variable "profile" {
  description = "Type of a workload profile for a GPU, such as `Consumption-GPU-NC8as-T4`, with `device = \"cuda\"` in client.toml; null for none."
  type        = string
  default     = null
}

variable "hours" {
  description = "Hours that one attempt may run. Longer training resumes in the next attempt."
  type        = number
  default     = 12
  validation {
    condition     = var.hours > 0
    error_message = "Expected a positive number of hours."
  }
}

variable "tags" {
  description = "Tags for every resource that supports them."
  type        = map(string)
  default     = {}
}
