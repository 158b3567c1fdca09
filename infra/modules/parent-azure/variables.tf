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
  description = "Path of `azure-parent.zip` from `fedbucket package azure`."
  type        = string
}

variable "remote_build" {
  description = "Whether Azure installs the libraries, which may fail. Set it to false for a package from `fedbucket package azure --parent-libraries`."
  type        = bool
  default     = true
}

variable "clients" {
  description = "The clients, by their id on the roster: the card that each of them sent (`gcp` or `azure`, and `inbox` if it has one), and the `consortiums` and stand-alone `federations` that it takes part in. A client on its own machine has `machine` instead of a card: servicePrincipal:OBJECT_ID, user:OBJECT_ID or application:TENANT_ID/CLIENT_ID. Public identifiers only."
  type = map(object({
    federations = optional(set(string), [])
    consortiums = optional(set(string), [])
    gcp         = optional(object({ service_account = string, unique_id = string }))
    azure       = optional(object({ tenant = string, principal = string, audience = string }))
    machine     = optional(string)
    inbox = optional(object({
      bucket   = string
      tenant   = optional(string)
      client   = optional(string)
      provider = optional(string)
    }))
  }))
  default = {}
  validation {
    condition     = alltrue([for client in var.clients : length(setunion(client.federations, client.consortiums)) >= 1 && length(setunion(client.federations, client.consortiums)) <= 5])
    error_message = "A client takes part in 1 to 5 consortiums or federations: Azure takes conditions of up to 8 KB, and one covers them all."
  }
  validation {
    condition     = alltrue([for client in var.clients : length([for is_set in [client.gcp != null, client.azure != null, client.machine != null] : is_set if is_set]) == 1])
    error_message = "A client has one identity: expected either gcp, azure or machine."
  }
  validation {
    condition     = alltrue([for client in var.clients : client.machine == null || can(regex("^((servicePrincipal:|user:|application:[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}/)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})$", client.machine))])
    error_message = "A machine is named by servicePrincipal:OBJECT_ID, user:OBJECT_ID or application:TENANT_ID/CLIENT_ID."
  }
  validation {
    condition     = alltrue([for client in var.clients : client.azure == null || can(regex("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", client.azure.principal))])
    error_message = "A client in Azure is named by the object id of its managed identity."
  }
  validation {
    condition     = alltrue([for client in var.clients : client.inbox == null || can(regex("^(gs://[^/]+|az://[^/]+/[^/]+)$", client.inbox.bucket))])
    error_message = "An inbox is gs://bucket or az://account/container."
  }
  validation {
    condition     = alltrue([for client in var.clients : client.inbox == null || !startswith(try(client.inbox.bucket, ""), "gs://") || try(client.inbox.provider, null) != null])
    error_message = "An inbox in GCP needs the workload identity provider that gives the coordinator access. Use the site's newest card."
  }
}

variable "staged_blocks" {
  description = "Whether the clients and the parent can write objects above 5,000 MiB to the parent bucket. Azure needs a block upload for them, and so `blobs/write`, which also allows overwriting: no condition can tell a new blob from a replaced one. fedbucket never overwrites, readers pin versions, versioning keeps the old content, and `retention` refuses an overwrite."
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

variable "old_version_days" {
  description = "Days after its creation at which the previous version of a deleted or replaced blob is deleted; soft delete then keeps it for `soft_delete_days`. Current blobs are never affected. null keeps every version, and `fedbucket prune` then frees no storage."
  type        = number
  default     = null
}

variable "allow_destroy" {
  description = "Whether `terraform destroy`, or a change of name or location, deletes the parent bucket with all models and updates."
  type        = bool
  default     = false
}

variable "schedule" {
  description = "Schedule of the sweep, which covers lost events: NCRONTAB, six fields, in UTC. A missed deadline is noticed at the next sweep."
  type        = string
  default     = "0 */10 * * * *"
}

variable "memory_mb" {
  description = "Memory of an instance in MB: 512, 2048 or 4096; a round's output counts against it once that exceeds about 600 MB."
  type        = number
  default     = 2048
}

variable "time_limit_seconds" {
  description = "Time limit of a call in seconds."
  type        = number
  default     = 600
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
  description = "Whether `alerts` also cover a consortium's studies: one has ended."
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
