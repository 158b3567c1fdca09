variable "name" {
  description = "Name of the storage account, globally unique."
  type        = string
  validation {
    condition     = can(regex("^[a-z0-9]{3,24}$", var.name))
    error_message = "A storage account's name is 3 to 24 lower-case letters and digits."
  }
}

variable "resource_group_name" {
  description = "The account's resource group."
  type        = string
}

variable "location" {
  description = "Azure region."
  type        = string
}

variable "containers" {
  description = "Names of its containers; all private."
  type        = set(string)
  validation {
    condition     = alltrue([for container in var.containers : can(regex("^[a-z0-9](-?[a-z0-9]){2,62}$", container))])
    error_message = "A container's name is 3 to 63 lower-case letters, digits and single inner hyphens."
  }
}

variable "replication" {
  description = "Replication: LRS, ZRS, GRS or GZRS."
  type        = string
  default     = "ZRS"
  validation {
    condition     = contains(["LRS", "ZRS", "GRS", "GZRS"], var.replication)
    error_message = "Replication is LRS, ZRS, GRS or GZRS."
  }
}

variable "customer_managed_key" {
  description = "Key Vault key that encrypts the objects, and the user-assigned identity that may use it; null for Microsoft's own keys."
  type        = object({ key_id = string, identity_id = string })
  default     = null
  validation {
    condition     = var.customer_managed_key == null || try(startswith(var.customer_managed_key.key_id, "https://") && startswith(var.customer_managed_key.identity_id, "/subscriptions/"), false)
    error_message = "Expected a key's https:// id and an identity's /subscriptions/… id."
  }
}

variable "retention" {
  description = "For audits: days during which nobody, including the owner, can delete or replace a blob. Once `locked`, the period cannot be removed or shortened, and the account cannot be deleted before it ends. null for none."
  type = object({
    days   = number
    locked = optional(bool, false)
  })
  default = null
  validation {
    condition     = var.retention == null || try(var.retention.days >= 1 && var.retention.days <= 146000 && floor(var.retention.days) == var.retention.days, false)
    error_message = "Retention is whole days, 1 to 146,000."
  }
}

variable "soft_delete_days" {
  description = "Days for which deleted objects can be restored."
  type        = number
  default     = 30
  validation {
    condition     = var.soft_delete_days >= 7 && var.soft_delete_days <= 365 && floor(var.soft_delete_days) == var.soft_delete_days
    error_message = "Soft delete takes 7 to 365 whole days."
  }
}

variable "erasable" {
  description = "Whether a deletion is final: no blob versions and no soft delete. For masking keys; do not combine it with `retention`."
  type        = bool
  default     = false
}

variable "expiring" {
  description = "Prefixes, CONTAINER/…, of objects that are deleted after 30 days. They can be restored for another `soft_delete_days`."
  type        = set(string)
  default     = []
}

variable "old_version_days" {
  description = "Days after its creation at which the previous version of a deleted or replaced blob is deleted; soft delete then keeps it for `soft_delete_days`. Current blobs are never affected. null keeps every version."
  type        = number
  default     = null
  validation {
    condition     = var.old_version_days == null || try(var.old_version_days >= 1 && floor(var.old_version_days) == var.old_version_days, false)
    error_message = "Expected whole days, at least 1, or null to keep every version."
  }
}

variable "allow_destroy" {
  description = "Whether `terraform destroy`, or a change of name or location, deletes the account with all its content."
  type        = bool
  default     = false
}

variable "access_logs" {
  description = "The `workspace_id` (resource id) of a Log Analytics workspace that records reads, writes and deletions of blobs; null for no logs."
  type        = object({ workspace_id = string })
  default     = null
}

variable "tags" {
  description = "Tags of the account."
  type        = map(string)
  default     = {}
}
