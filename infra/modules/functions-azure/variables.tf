variable "name" {
  description = "Name of the function app, globally unique; also the prefix of all resource names."
  type        = string
  validation {
    condition     = can(regex("^[a-z][a-z0-9]{3,19}$", var.name))
    error_message = "A name is 4 to 20 lower-case letters and digits, and begins with a letter."
  }
}

variable "resource_group_name" {
  description = "The resource group for all resources."
  type        = string
}

variable "location" {
  description = "An Azure region that offers Flex Consumption."
  type        = string
}

variable "package" {
  description = "Path of the zip from `fedbucket package azure`."
  type        = string
  validation {
    condition     = fileexists(var.package)
    error_message = "No such file: run `fedbucket package azure --out dist/` first."
  }
}

variable "remote_build" {
  description = "Whether Azure installs the package's `requirements.txt`, which must take at most a minute; false if the package includes its libraries in `.python_packages`."
  type        = bool
  default     = true
}

variable "settings" {
  description = "App settings of the functions, in addition to those that this module sets."
  type        = map(string)
}

variable "identity" {
  description = "The user-assigned identity that the functions run as."
  type        = object({ id = string, client_id = string, principal_id = string })
}

variable "asserts_to_google" {
  description = "Whether the identity authenticates to Google Cloud; creates the application that is its tokens' audience."
  type        = bool
  default     = false
}

variable "audience" {
  description = "The audience URI of the tokens for Google Cloud, if it must be known in advance; null for `api://<application>`, which every tenant accepts."
  type        = string
  default     = null
}

variable "watch" {
  description = "The storage account whose new blobs trigger `on_object`, and the filters on their subjects; null for a timer only."
  type = object({
    account_id  = string
    begins_with = string
    ends_with   = string
    contains    = list(string)
  })
  default = null
}

variable "system_topic" {
  description = "Name of the watched account's existing Event Grid system topic, in the same resource group and with its own identity; null to create one. An account can have only one, and Defender's malware scanning also creates one."
  type        = string
  default     = null
}

variable "schedule" {
  description = "When the timer calls `on_timer`: NCRONTAB, six fields, in UTC."
  type        = string
  default     = "0 */10 * * * *"
  validation {
    condition     = length(split(" ", var.schedule)) == 6
    error_message = "A schedule is NCRONTAB with six fields, seconds first."
  }
}

variable "job" {
  description = "Name prefix of the jobs that replace the functions and consume the queue. The functions are then disabled. null for the functions."
  type        = string
  default     = null
}

variable "memory_mb" {
  description = "Memory of an instance in MB."
  type        = number
  validation {
    condition     = contains([512, 2048, 4096], var.memory_mb)
    error_message = "Flex Consumption has instances of 512, 2048 or 4096 MB."
  }
}

variable "time_limit_seconds" {
  description = "Time limit of a call in seconds."
  type        = number
  default     = 1800
  validation {
    condition     = var.time_limit_seconds >= 60 && var.time_limit_seconds <= 14400 && floor(var.time_limit_seconds) == var.time_limit_seconds
    error_message = "The time limit is 60 seconds to 4 hours, in whole seconds."
  }
}

variable "max_instances" {
  description = "Maximum number of instances."
  type        = number
  default     = 40
  validation {
    condition     = var.max_instances >= 1 && var.max_instances <= 1000
    error_message = "Flex Consumption takes a limit of 1 to 1,000 instances."
  }
}

variable "alerts" {
  description = "Alerts on log lines: a regular expression (RE2) as `pattern` or an `event_type` as `event`, a title, and what to do. null disables all alerts, which are most of what an idle app costs."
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

variable "customer_managed_key" {
  description = "Key Vault key for the app's own storage accounts, and the user-assigned identity that may use it; null for Microsoft's own keys."
  type        = object({ key_id = string, identity_id = string })
  default     = null
}

variable "subnet_id" {
  description = "Id of a subnet in `location`, delegated to `Microsoft.App/environments`, for the functions' outbound traffic; null for none."
  type        = string
  default     = null
}

variable "access_logs" {
  description = "The `workspace_id` (resource id) of a Log Analytics workspace that records reads, writes and deletions of blobs; null for no logs."
  type        = object({ workspace_id = string })
  default     = null
}

variable "tags" {
  description = "Tags for every resource that supports them."
  type        = map(string)
  default     = {}
}
