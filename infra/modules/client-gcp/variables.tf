variable "project_id" {
  description = "The organisation's own project."
  type        = string
  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{4,28}[a-z0-9]$", var.project_id))
    error_message = "Expected the id of a project, not its number or name."
  }
}

variable "region" {
  description = "Region of the buckets and the functions."
  type        = string
}

variable "package" {
  description = "Path of `gcp-client.zip` from `fedbucket package gcp`, with the organisation's task."
  type        = string
}

variable "torch_index" {
  description = "Package index of PyTorch's CPU builds, for building the functions. The Linux builds on PyPI include several GB of CUDA."
  type        = string
  default     = "https://download.pytorch.org/whl/cpu"
}

variable "name" {
  description = "Prefix of all resource names; 3 to 20 letters, digits and hyphens."
  type        = string
  default     = "fedbucket-client"
}

variable "client_toml" {
  description = "The text of `client.toml`: `file(\"client.toml\")`. Without `state`, `inbox`, `approvals`, `masking_keys`, `time_limit`, `timer_limit` and `[[identity]]`, which are set here."
  type        = string
  validation {
    condition     = can(regex("(?m)^id\\s*=\\s*\"[a-z0-9-]+\"", var.client_toml))
    error_message = "Expected the text of a client.toml, with its id."
  }
  validation {
    condition     = !can(regex("(?m)^\\s*(state|inbox|approvals|masking_keys|time_limit|timer_limit)\\s*=", var.client_toml)) && !can(regex("(?m)^\\s*\\[\\[\\s*identity", var.client_toml))
    error_message = "Leave out state, inbox, approvals, masking_keys, time_limit, timer_limit and [[identity]]: this module makes them."
  }
}

variable "parents" {
  description = "The parents, by a name of your choice: the card that each of them sent (`bucket`, `gcp` or `azure`, and `access`), and the `consortiums` and stand-alone `federations` that this client takes part in. Public identifiers only."
  type = map(object({
    federations = optional(set(string), [])
    consortiums = optional(set(string), [])
    bucket      = string
    gcp         = optional(object({ service_account = string, unique_id = string }))
    azure       = optional(object({ tenant = string, principal = string, audience = string }))
    access = optional(object({
      tenant   = optional(string)
      client   = optional(string)
      provider = optional(string)
    }))
  }))
  default = {}
  validation {
    condition     = alltrue([for parent in var.parents : length(setunion(parent.federations, parent.consortiums)) >= 1])
    error_message = "Name at least one consortium or federation of each parent."
  }
  validation {
    condition     = length(flatten([for parent in var.parents : tolist(setunion(parent.federations, parent.consortiums))])) == length(distinct(flatten([for parent in var.parents : tolist(setunion(parent.federations, parent.consortiums))])))
    error_message = "A federation or consortium has one parent."
  }
  validation {
    condition     = alltrue([for parent in var.parents : (parent.gcp == null) != (parent.azure == null)])
    error_message = "A parent is in one cloud: expected either gcp or azure."
  }
  validation {
    condition     = alltrue([for parent in var.parents : parent.gcp == null ? can(regex("^az://[^/]+/[^/]+$", parent.bucket)) : can(regex("^gs://[^/]+$", parent.bucket))])
    error_message = "The parent bucket is gs://bucket for a parent in gcp, az://account/container for one in azure."
  }
  validation {
    condition     = alltrue([for parent in var.parents : parent.gcp == null || can(regex("^[a-z][a-z0-9-]{4,28}[a-z0-9]@[a-z0-9.-]+\\.iam\\.gserviceaccount\\.com$", parent.gcp.service_account))])
    error_message = "A parent in GCP is named by the e-mail of its service account."
  }
}

variable "approvers" {
  description = "Who may approve a consortium's studies: `user:EMAIL` or `group:EMAIL`. They create approvals and ledger entries, and read private state."
  type        = set(string)
  default     = []
  validation {
    condition     = alltrue([for approver in var.approvers : can(regex("^(user|group):[^@ ]+@[^@ ]+$", approver))])
    error_message = "An approver is user:EMAIL or group:EMAIL."
  }
}

variable "secrets" {
  description = "Environment variables from Secret Manager, by name: ids of secrets in this project. For secure aggregation, set `{ FEDBUCKET_KEY = \"fedbucket-key\" }` here and `key = \"env:FEDBUCKET_KEY\"` in the agreement."
  type        = map(string)
  default     = {}
}

variable "inbox" {
  description = "Whether there is a bucket for tickets, in which the parent may create and read under inbox/. Without it the parent has no permission here, and the timer polls for new models. A federation that started with an inbox needs it to its end."
  type        = bool
  default     = true
}

variable "data_bucket" {
  description = "Name of the existing bucket with the private data, which the functions may read; null if the task reads them from elsewhere."
  type        = string
  default     = null
}

variable "kms_key" {
  description = "Cloud KMS key in `region` for the buckets, topics, image repository and functions. The service agent of each must be allowed to use it. null for Google's own keys."
  type        = string
  default     = null
}

variable "retention" {
  description = "For audits: days during which nobody can delete or replace an object of the private state (ledger, releases). `locked` is irreversible. null for none."
  type        = object({ days = number, locked = optional(bool, false) })
  default     = null
}

variable "soft_delete_days" {
  description = "Days for which deleted objects can be restored."
  type        = number
  default     = 30
}

variable "allow_destroy" {
  description = "Whether `terraform destroy` deletes the private state, including the privacy ledger. A lost ledger cannot be recreated."
  type        = bool
  default     = false
}

variable "schedule" {
  description = "Schedule of the sweep, which covers lost events: cron, in UTC."
  type        = string
  default     = "*/10 * * * *"
}

variable "memory_gib" {
  description = "Memory of an instance in GiB: it holds the model and the training."
  type        = number
  default     = 4
}

variable "cpu" {
  description = "vCPUs of an instance; null for the fewest that Cloud Run allows with this memory."
  type        = number
  default     = null
}

variable "job" {
  description = "Train in a job instead of the functions, for long runs or a GPU: the image built from the repository's `Dockerfile`. Each start on `schedule` is billed for at least one minute, even without work. `scratch_gib` adds a disk for a large table. null for the functions."
  type = object({
    image       = string
    gpu         = optional(bool, false)
    hours       = optional(number)
    memory_gib  = optional(number, 16)
    cpu         = optional(number, 4)
    schedule    = optional(string, "*/30 * * * *")
    scratch_gib = optional(number)
  })
  default = null
}

variable "time_limit_seconds" {
  description = "Time limit in seconds of a call that a ticket triggers; the timer's is 1,800. Longer training resumes in the next call."
  type        = number
  default     = 540
}

variable "max_instances" {
  description = "Maximum number of instances; null for one per federation, two per consortium and one more, within a new project's quota (20 vCPUs and 40 GiB in a region)."
  type        = number
  default     = null
}

variable "alerts" {
  description = "Whether to create alerts. Alerts are most of what an idle deployment costs: 10 to 35 cents per month each."
  type        = bool
  default     = true
}

variable "study_alerts" {
  description = "Whether `alerts` also cover a consortium's studies: one waits for approval, or has ended."
  type        = bool
  default     = true
}

variable "alert_emails" {
  description = "Recipients of alerts."
  type        = set(string)
  default     = []
}

variable "timer_region" {
  description = "Region of the timer, if `region` has no Cloud Scheduler. Its requests carry no data. null for `region`."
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
