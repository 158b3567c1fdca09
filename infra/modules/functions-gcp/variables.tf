variable "project_id" {
  description = "The project."
  type        = string
}

variable "region" {
  description = "Region of the functions."
  type        = string
}

variable "name" {
  description = "Prefix of all resource names."
  type        = string
  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{1,18}[a-z0-9]$", var.name))
    error_message = "A name is 3 to 20 lower-case letters, digits and hyphens, and begins with a letter."
  }
}

variable "package" {
  description = "Path of the zip from `fedbucket package gcp`."
  type        = string
  validation {
    condition     = fileexists(var.package)
    error_message = "No such file: run `fedbucket package gcp --out dist/` first."
  }
}

variable "environment" {
  description = "Environment variables of the functions."
  type        = map(string)
}

variable "secrets" {
  description = "Environment variables from Secret Manager, by name: ids of secrets in this project."
  type        = map(string)
  default     = {}
}

variable "build_environment" {
  description = "Environment variables of the build, such as pip's settings."
  type        = map(string)
  default     = {}
}

variable "service_account" {
  description = "E-mail of the identity that the functions run as."
  type        = string
}

variable "trigger" {
  description = "The bucket whose new objects trigger `on_object`, and their key prefixes, by default all; null for a timer only."
  type        = object({ bucket = string, prefixes = optional(set(string), []) })
  default     = null
}

variable "schedule" {
  description = "When the timer calls `on_timer`: cron, in UTC."
  type        = string
  default     = "*/10 * * * *"
  validation {
    condition     = length(split(" ", var.schedule)) == 5
    error_message = "A schedule is cron with five fields."
  }
}

variable "memory_gib" {
  description = "Memory of an instance in GiB."
  type        = number
  validation {
    condition     = contains([1, 2, 4, 8, 16, 32], var.memory_gib)
    error_message = "Memory is 1, 2, 4, 8, 16 or 32 GiB."
  }
}

variable "cpu" {
  description = "vCPUs of an instance; null for the fewest that Cloud Run allows with this memory."
  type        = number
  default     = null
  validation {
    condition     = var.cpu == null || try(contains([1, 2, 4, 8], var.cpu), false)
    error_message = "An instance has 1, 2, 4 or 8 vCPUs."
  }
  validation {
    condition     = var.cpu == null || try(var.memory_gib <= 4 * var.cpu && (var.cpu <= 2 || var.memory_gib >= var.cpu / 2), false)
    error_message = "Cloud Run gives a vCPU 4 GiB at most; 4 vCPUs need 2 GiB, 8 need 4."
  }
}

variable "time_limit_seconds" {
  description = "Time limit of `on_object` in seconds. That of `on_timer` is 1,800."
  type        = number
  default     = 540
  validation {
    condition     = var.time_limit_seconds >= 60 && var.time_limit_seconds <= 540
    error_message = "The time limit is 60 to 540 seconds: after 600 seconds an event is redelivered, even if its call is still running."
  }
}

variable "max_instances" {
  description = "Maximum number of instances of `on_object`. The timer has one."
  type        = number
  validation {
    condition     = var.max_instances >= 1 && var.max_instances <= 1000
    error_message = "Expected 1 to 1,000 instances."
  }
}

variable "alerts" {
  description = "Alerts on log lines: a regular expression (RE2) as `pattern` or an `event_type` as `event`, a title, and what to do. null for no alerts at all."
  type        = map(object({ pattern = optional(string), event = optional(string), title = string, action = string }))
  default     = {}
}

variable "alert_emails" {
  description = "Recipients of alerts."
  type        = set(string)
  default     = []
  validation {
    condition     = alltrue([for email in var.alert_emails : can(regex("^[^@ ]+@[^@ ]+$", email))])
    error_message = "Expected e-mail addresses."
  }
}

variable "job" {
  description = "Name of the Cloud Run job that replaces the functions. Their timer is then paused, and alerts watch the job's log. null for the functions."
  type        = string
  default     = null
}

variable "timer_region" {
  description = "Region of the timer, if `region` has no Cloud Scheduler. Its requests carry no data. null for `region`."
  type        = string
  default     = null
}

variable "kms_key" {
  description = "Cloud KMS key in `region` for the buckets, topics, image repository and functions. The service agent of each must be allowed to use it. null for Google's own keys."
  type        = string
  default     = null
}

variable "kms_repository" {
  description = "Name of a second image repository to create with `kms_key`, for a deployment whose first one lacks that key; null for none."
  type        = string
  default     = null
}

variable "vpc_connector" {
  description = "Id of a Serverless VPC Access connector in `region`, whose subnet then carries all outbound traffic; null for none."
  type        = string
  default     = null
}

variable "access_logs" {
  description = "The name of an existing `bucket` for Cloud Storage's usage logs, in which `cloud-storage-analytics@google.com` may create objects; null for no logs."
  type        = object({ bucket = string })
  default     = null
}

variable "labels" {
  description = "Labels for every resource that supports them."
  type        = map(string)
  default     = {}
}
