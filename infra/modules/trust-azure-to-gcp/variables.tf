variable "project_id" {
  description = "The project for the pool. It belongs to the organisation that admits the Azure identities."
  type        = string
}

variable "name" {
  description = "Prefix of the workload identity pool's id, which gets a random suffix; one pool per tenant. Ignored if `pool_id` is set."
  type        = string
  default     = "fedbucket"
  nullable    = false
  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,21}[a-z0-9]$", var.name)) && !startswith(var.name, "gcp-")
    error_message = "A pool's name is 2 to 23 lower-case letters, digits and hyphens, begins with a letter, and not with gcp-."
  }
}

variable "pool_id" {
  description = "Exact id of the workload identity pool; null for `name` with a random suffix. A deleted pool reserves its id for 30 days."
  type        = string
  default     = null
  validation {
    condition     = var.pool_id == null || (can(regex("^[a-z][a-z0-9-]{2,30}[a-z0-9]$", var.pool_id)) && !can(regex("^gcp-", var.pool_id)))
    error_message = "A pool's id is 4 to 32 lower-case letters, digits and hyphens, begins with a letter, and not with gcp-."
  }
}

variable "tenant" {
  description = "The Entra tenant whose identities are admitted."
  type        = string
  validation {
    condition     = can(regex("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", var.tenant))
    error_message = "A tenant is a UUID in lower case."
  }
}

variable "audiences" {
  description = "The allowed audiences of the identities' tokens: `api://…`."
  type        = set(string)
  validation {
    condition     = length(var.audiences) >= 1 && length(var.audiences) <= 10 && alltrue([for audience in var.audiences : startswith(audience, "api://")])
    error_message = "Expected 1 to 10 audiences, each an api:// URI: Google accepts at most ten applications of one Entra tenant."
  }
}

variable "principals" {
  description = "Object ids of the admitted managed identities. The tenant's other identities are refused."
  type        = set(string)
  validation {
    condition     = length(var.principals) >= 1 && alltrue([for principal in var.principals : can(regex("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", principal))])
    error_message = "Expected at least one principal, each a UUID in lower case."
  }
}
