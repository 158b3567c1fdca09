variable "project_id" {
  description = "The client's project."
  type        = string
}

variable "region" {
  description = "Region of the job; a GPU needs one that has L4."
  type        = string
}

variable "name" {
  description = "Name of the job; 3 to 24 letters, digits and hyphens."
  type        = string
}

variable "image" {
  description = "The image built from the repository's `Dockerfile` with the organisation's task."
  type        = string
}

variable "service_account" {
  description = "E-mail of the client's own identity, which has its permissions."
  type        = string
}

variable "settings" {
  description = "The text of the whole `client.toml`, `state` included."
  type        = string
}

variable "secrets" {
  description = "Environment variables from Secret Manager, by name: ids of secrets in this project that the identity may read."
  type        = map(string)
  default     = {}
}

variable "schedule" {
  description = "When the job polls for a new model: cron, in UTC."
  type        = string
  default     = "*/30 * * * *"
}

variable "memory_gib" {
  description = "Memory in GiB."
  type        = number
  default     = 16
}

variable "scratch_gib" {
  description = "Size in GiB of an ephemeral disk for a large table's copy and blocks; null for none, so that they count as memory."
  type        = number
  default     = null
  validation {
    condition     = var.scratch_gib == null ? true : var.scratch_gib >= 1 && var.scratch_gib == floor(var.scratch_gib)
    error_message = "Expected a whole number of GiB, such as 10, or null for no disk."
  }
}

variable "cpu" {
  description = "vCPUs. A GPU needs at least 4, and 16 GiB."
  type        = number
  default     = 4
}

variable "gpu" {
  description = "Whether the job has an NVIDIA L4, for `device = \"cuda\"` in client.toml. Request a quota for it from Google."
  type        = bool
  default     = false
}

variable "hours" {
  description = "Hours that one attempt may run. Longer training resumes in the next attempt. null for 12, or 1 with a GPU, for which more is a preview with the launch stage `BETA`."
  type        = number
  default     = null
  validation {
    condition     = var.hours == null ? true : var.hours > 0 && var.hours <= 168
    error_message = "Cloud Run lets a job's task run for 168 hours at most."
  }
  validation {
    condition     = !var.gpu || coalesce(var.hours, 1) <= 12
    error_message = "With a GPU Cloud Run lets a job's task run for 12 hours at most. Training that takes longer resumes in the next try."
  }
}

variable "timer_region" {
  description = "Region of the timer, if `region` has no Cloud Scheduler. Its requests carry no data. null for `region`."
  type        = string
  default     = null
}

variable "kms_key" {
  description = "Cloud KMS key for the job's instances; null for Google's own keys."
  type        = string
  default     = null
}

variable "vpc_connector" {
  description = "Id of a Serverless VPC Access connector in `region`, whose subnet then carries all outbound traffic; null for none."
  type        = string
  default     = null
}

variable "labels" {
  description = "Labels of the job."
  type        = map(string)
  default     = {}
}
