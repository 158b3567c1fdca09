variable "name" {
  description = "Name of the storage account and of the function app, globally unique; also the prefix of all resource names."
  type        = string
  validation {
    condition     = can(regex("^[a-z][a-z0-9]{3,19}$", var.name))
    error_message = "A name is 4 to 20 lower-case letters and digits, and begins with a letter."
  }
}

variable "resource_group_name" {
  description = "An existing resource group, which holds everything here."
  type        = string
}

variable "location" {
  description = "An Azure region that offers Flex Consumption."
  type        = string
}

variable "package" {
  description = "Path of `azure-client.zip` from `fedbucket package azure`, with the organisation's task, and with the libraries of its `requirements.txt` added."
  type        = string
}

variable "client_toml" {
  description = "The text of `client.toml`: `file(\"client.toml\")`. Without `state`, `inbox`, `approvals`, `masking_keys`, `time_limit` and `[[identity]]`, which are set here."
  type        = string
  validation {
    condition     = can(regex("(?m)^id\\s*=\\s*\"[a-z0-9-]+\"", var.client_toml))
    error_message = "Expected the text of a client.toml, with its id."
  }
  validation {
    condition     = !can(regex("(?m)^\\s*(state|inbox|approvals|masking_keys|time_limit)\\s*=", var.client_toml)) && !can(regex("(?m)^\\s*\\[\\[\\s*identity", var.client_toml))
    error_message = "Leave out state, inbox, approvals, masking_keys, time_limit and [[identity]]: this module makes them."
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
    condition     = alltrue([for parent in var.parents : length(setunion(parent.federations, parent.consortiums)) >= 1 && length(setunion(parent.federations, parent.consortiums)) <= 5])
    error_message = "Name 1 to 5 consortiums or federations of each parent: Azure takes conditions of up to 8 KB, and one covers them all."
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
    condition     = alltrue([for parent in var.parents : parent.azure == null || can(regex("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", parent.azure.principal))])
    error_message = "A parent in Azure is named by the object id of its managed identity."
  }
}

variable "approvers" {
  description = "Who may approve a consortium's studies: object ids of users or groups. They create approvals and ledger entries, and read private state."
  type        = set(string)
  default     = []
  validation {
    condition     = alltrue([for approver in var.approvers : can(regex("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", approver))])
    error_message = "An approver is the object id of a user or group: a UUID in lower case."
  }
}

variable "secrets" {
  description = "Environment variables from Key Vault, by name: resource ids of secrets, …/vaults/NAME/secrets/NAME. For secure aggregation, set `FEDBUCKET_KEY` here and `key = \"env:FEDBUCKET_KEY\"` in the agreement."
  type        = map(string)
  default     = {}
  validation {
    condition     = alltrue([for secret in var.secrets : can(regex("^/subscriptions/[^/]+/resourceGroups/[^/]+/providers/Microsoft.KeyVault/vaults/[^/]+/secrets/[^/]+$", secret))])
    error_message = "Expected resource ids of secrets, …/providers/Microsoft.KeyVault/vaults/NAME/secrets/NAME."
  }
}

variable "inbox" {
  description = "Whether there is a container for tickets, in which the parent may create and read under inbox/. Without it the parent has no permission here, and the timer polls for new models. A federation that started with an inbox needs it to its end. A parent in another Entra tenant never gets one."
  type        = bool
  default     = true
}

variable "data_container_id" {
  description = "Resource id of the existing container with the private data, which the functions may read; null if the task reads them from elsewhere."
  type        = string
  default     = null
  validation {
    condition     = var.data_container_id == null || can(regex("^/subscriptions/[^/]+/resourceGroups/[^/]+/providers/Microsoft.Storage/storageAccounts/[^/]+/blobServices/default/containers/[^/]+$", var.data_container_id))
    error_message = "Expected the resource id of a container, …/blobServices/default/containers/name: no permission is granted on a whole account."
  }
}

variable "staged_blocks" {
  description = "Whether objects above 5,000 MiB can be written to the private state. Azure needs a block upload for them, and so `blobs/write`, which also allows overwriting: no condition can tell a new blob from a replaced one. fedbucket never overwrites, readers pin versions, versioning keeps the old content, and `retention` refuses an overwrite."
  type        = bool
  default     = false
}

variable "replication" {
  description = "Replication of the storage account: LRS, ZRS, GRS or GZRS."
  type        = string
  default     = "ZRS"
}

variable "customer_managed_key" {
  description = "Key Vault key that encrypts every storage account, and the user-assigned identity that may use it; null for Microsoft's own keys."
  type        = object({ key_id = string, identity_id = string })
  default     = null
}

variable "retention" {
  description = "For audits: days during which nobody can delete or replace an object. `locked` is irreversible. null for none."
  type        = object({ days = number, locked = optional(bool, false) })
  default     = null
}

variable "soft_delete_days" {
  description = "Days for which deleted objects can be restored."
  type        = number
  default     = 30
}

variable "allow_destroy" {
  description = "Whether `terraform destroy`, or a change of name or location, deletes the private state, including the privacy ledger. A lost ledger cannot be recreated."
  type        = bool
  default     = false
}

variable "schedule" {
  description = "Schedule of the sweep, which covers lost events: NCRONTAB, six fields, in UTC."
  type        = string
  default     = "0 */10 * * * *"
}

variable "job" {
  description = "Train in a job instead of the functions, for long runs or a GPU: the image built from the repository's `Dockerfile`, and its registry. null for the functions."
  type = object({
    image      = string
    registry   = object({ id = string, server = string })
    profile    = optional(string)
    hours      = optional(number, 12)
    memory_gib = optional(number, 8)
    cpu        = optional(number, 4)
  })
  default = null
}

variable "memory_mb" {
  description = "Memory of an instance in MB: 512, 2048 or 4096; it holds the model and the training."
  type        = number
  default     = 4096
}

variable "time_limit_seconds" {
  description = "Time limit of a call in seconds. Longer training resumes in the next call."
  type        = number
  default     = 1800
}

variable "max_instances" {
  description = "Maximum number of instances."
  type        = number
  default     = 40
}

variable "system_topic" {
  description = "Name of the storage account's existing Event Grid system topic, in the same resource group and with its own identity; null to create one. An account can have only one, and Defender's malware scanning also creates one."
  type        = string
  default     = null
}

variable "alerts" {
  description = "Whether to create alerts. Alerts are most of what an idle deployment costs."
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
