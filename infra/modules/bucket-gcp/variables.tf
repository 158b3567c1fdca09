variable "project_id" {
  description = "The project that owns the bucket."
  type        = string
}

variable "name" {
  description = "Name of the bucket, globally unique."
  type        = string
  validation {
    condition     = can(regex("^[a-z0-9][a-z0-9_-]{1,61}[a-z0-9]$", var.name))
    error_message = "A bucket's name is 3 to 63 lower-case letters, digits, hyphens and underscores (dots would need a verified domain)."
  }
}

variable "location" {
  description = "Region or multi-region."
  type        = string
}

variable "kms_key" {
  description = "Cloud KMS key that encrypts the objects; the project's storage service agent must be allowed to use it. null for Google's own keys."
  type        = string
  default     = null
  validation {
    condition     = var.kms_key == null || can(regex("^projects/[^/]+/locations/[^/]+/keyRings/[^/]+/cryptoKeys/[^/]+$", var.kms_key))
    error_message = "A key is projects/…/locations/…/keyRings/…/cryptoKeys/…."
  }
}

variable "retention" {
  description = "For audits: days during which nobody, including the owner, can delete or replace an object. Once `locked`, the period cannot be removed or shortened, and the bucket cannot be deleted before it ends. It replaces versioning. null for none."
  type = object({
    days   = number
    locked = optional(bool, false)
  })
  default = null
  validation {
    condition     = var.retention == null || try(var.retention.days >= 1 && var.retention.days <= 36500 && floor(var.retention.days) == var.retention.days, false)
    error_message = "Retention is whole days, 1 to 36,500."
  }
}

variable "soft_delete_days" {
  description = "Days for which deleted objects can be restored."
  type        = number
  default     = 30
  validation {
    condition     = var.soft_delete_days >= 7 && var.soft_delete_days <= 90 && floor(var.soft_delete_days) == var.soft_delete_days
    error_message = "Soft delete takes 7 to 90 whole days."
  }
}

variable "erasable" {
  description = "Whether a deletion is final: no object versions and no soft delete. For masking keys; do not combine it with `retention`."
  type        = bool
  default     = false
}

variable "expiring" {
  description = "Prefixes of objects that are deleted after 30 days. They can be restored for another `soft_delete_days`."
  type        = set(string)
  default     = []
}

variable "old_version_days" {
  description = "Days after which the noncurrent version of a replaced or deleted object is deleted; null for never."
  type        = number
  default     = null
}

variable "allow_destroy" {
  description = "Whether `terraform destroy` deletes the bucket with all its objects."
  type        = bool
  default     = false
}

variable "access_logs" {
  description = "The name of an existing `bucket` for Cloud Storage's usage logs, in which `cloud-storage-analytics@google.com` may create objects; null for no logs."
  type        = object({ bucket = string })
  default     = null
}

variable "labels" {
  description = "Labels of the bucket."
  type        = map(string)
  default     = {}
}
