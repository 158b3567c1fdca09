variable "federations" {
  description = "Names of the federations."
  type        = set(string)
  default     = []
  validation {
    condition     = alltrue([for name in var.federations : can(regex("^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$", name)) && name != "ledger"])
    error_message = "A federation's name is 1 to 63 lower-case letters, digits and inner hyphens, and not \"ledger\"."
  }
}

variable "consortiums" {
  description = "Names of the consortiums. The permissions on one cover all its studies."
  type        = set(string)
  default     = []
  validation {
    condition     = alltrue([for name in var.consortiums : can(regex("^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$", name)) && name != "ledger"])
    error_message = "A consortium's name is 1 to 63 lower-case letters, digits and inner hyphens, and not \"ledger\"."
  }
  validation {
    condition     = length(setintersection(var.federations, var.consortiums)) == 0
    error_message = "A name belongs to a federation or to a consortium, not to both."
  }
}

variable "client" {
  description = "The client's id on the roster; null if no client-specific prefix is needed."
  type        = string
  default     = null
  validation {
    condition     = var.client == null || can(regex("^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$", var.client))
    error_message = "A client's id is 1 to 63 lower-case letters, digits and inner hyphens."
  }
}

variable "bucket" {
  description = "Name of the GCS bucket that IAM conditions are written for; null for none."
  type        = string
  default     = null
}

variable "container" {
  description = "Name of the Azure container that ABAC conditions and event filters are written for; null for none."
  type        = string
  default     = null
}

variable "staged_blocks" {
  description = "Whether the ABAC conditions also restrict `blobs/write`, which blobs above 5,000 MiB need."
  type        = bool
  default     = false
}

variable "identities" {
  description = "Buckets in another cloud or tenant, each with the trust that gives the functions access: the `[[identity]]` tables of their settings."
  type = list(object({
    trust    = string
    bucket   = string
    tenant   = optional(string)
    client   = optional(string)
    provider = optional(string)
    resource = optional(string)
  }))
  default = []
  validation {
    condition = alltrue([for identity in var.identities :
      contains(["gcp-to-azure", "azure-to-azure"], identity.trust) ? identity.tenant != null && identity.client != null && startswith(identity.bucket, "az://") :
      identity.trust == "azure-to-gcp" ? identity.provider != null && identity.resource != null && startswith(identity.bucket, "gs://") : false
    ])
    error_message = "An identity is \"gcp-to-azure\" or \"azure-to-azure\" with an az:// bucket, tenant and client, or \"azure-to-gcp\" with a gs:// bucket, provider and resource."
  }
}
