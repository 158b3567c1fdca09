# A client, in Google Cloud. The parent's card lies in cards/consortium.json.

terraform {
  required_version = ">= 1.11"
  required_providers {
    google = {
      source  = "hashicorp/google"
      version = ">= 6.50, < 8"
    }
    random = {
      source  = "hashicorp/random"
      version = ">= 3.7, < 4"
    }
    time = {
      source  = "hashicorp/time"
      version = ">= 0.13, < 1"
    }
  }
}

provider "google" {
  project = var.project_id
  region  = var.region
}

variable "project_id" {
  description = "The organisation's project."
  type        = string
}

variable "region" {
  description = "Region of the buckets and the functions."
  type        = string
  default     = "europe-west1"
}

variable "package" {
  description = "What `fedbucket package gcp --out dist/` wrote."
  type        = string
  default     = "../../../dist/gcp-client.zip"
}

variable "torch_index" {
  description = "Index of PyTorch's builds for CPUs; PyPI's bring some GB of CUDA."
  type        = string
  default     = "https://download.pytorch.org/whl/cpu"
}

variable "consortiums" {
  description = "Names of the consortiums."
  type        = set(string)
  default     = []
}

variable "federations" {
  description = "Names of the stand-alone federations."
  type        = set(string)
  default     = ["readmission"]
}

variable "cards" {
  description = "Folder of the parents' cards."
  type        = string
  default     = "cards"
}

variable "data_bucket" {
  description = "The existing bucket with the private data."
  type        = string
  default     = null
}

variable "approvers" {
  description = "Who may approve a consortium's studies: `user:EMAIL` or `group:EMAIL`."
  type        = set(string)
  default     = []
}

variable "alert_emails" {
  description = "Recipients of alerts."
  type        = set(string)
  default     = []
}

# Data that leave their region cost money, and may not be allowed to.
# tflint-ignore: terraform_unused_declarations # read for its postcondition
data "google_storage_bucket" "data" {
  count = var.data_bucket == null ? 0 : 1
  name  = var.data_bucket
  lifecycle {
    postcondition {
      condition     = !strcontains(self.location, "-") || lower(self.location) == var.region # "EU" has many regions
      error_message = "The data are in ${lower(self.location)}, and the functions would run in ${var.region}. Write into terraform.tfvars: region = \"${lower(self.location)}\""
    }
  }
}

locals {
  id = regex("(?m)^id\\s*=\\s*\"([a-z0-9-]+)\"", file("client.toml"))[0]
}

variable "allow_destroy" {
  description = "Whether `terraform destroy` deletes the private state, including the privacy ledger."
  type        = bool
  default     = false
}

module "cards" {
  source    = "../../modules/cards"
  folder    = var.cards
  sender    = "parent"
  recipient = local.id
}

module "client" {
  source        = "../../modules/client-gcp"
  project_id    = var.project_id
  region        = var.region
  package       = var.package
  torch_index   = var.torch_index
  client_toml   = file("client.toml")
  data_bucket   = var.data_bucket
  alert_emails  = var.alert_emails
  approvers     = var.approvers
  allow_destroy = var.allow_destroy
  parents       = { for name, card in module.cards.cards : name => merge(card, { federations = var.federations, consortiums = var.consortiums }) }
}

output "cards" {
  description = "For each parent in cards/."
  value       = { for parent, card in module.client.cards : parent => merge(card, { client = local.id }) }
}

output "state" {
  description = "URL of the private state."
  value       = module.client.state
}

output "settings" {
  description = "The client.toml that the functions have."
  value       = module.client.settings
}
