# A client on Google Cloud. The parent's card is in cards/consortium.json.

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

variable "timer_region" {
  description = "Region of the timer, if `region` has no Cloud Scheduler. Its requests carry no data. null for `region`."
  type        = string
  default     = null
}

variable "package" {
  description = "The zip from `fedbucket package gcp --out dist/`."
  type        = string
  default     = "../../../dist/gcp-client.zip"
}

variable "torch_index" {
  description = "Package index of PyTorch's CPU builds. Those on PyPI include several GB of CUDA."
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

variable "job" {
  description = "A container job that trains instead of the functions, as the module client-gcp takes it; null for none."
  type        = any
  default     = null
}

variable "alert_emails" {
  description = "Recipients of alerts."
  type        = set(string)
  default     = []
}

# Reading data across regions costs money, and may be forbidden.
# tflint-ignore: terraform_unused_declarations # read for its postcondition
data "google_storage_bucket" "data" {
  count = var.data_bucket == null ? 0 : 1
  name  = var.data_bucket
  lifecycle {
    postcondition {
      condition     = !strcontains(self.location, "-") || lower(self.location) == var.region # a multi-region such as "EU" has no hyphen
      error_message = "The data are in ${lower(self.location)}, and the functions would run in ${var.region}. Rerun `fedbucket join` with --region ${lower(self.location)}, or in a root of your own set the variable region."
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
  timer_region  = var.timer_region
  package       = var.package
  torch_index   = var.torch_index
  client_toml   = file("client.toml")
  data_bucket   = var.data_bucket
  alert_emails  = var.alert_emails
  approvers     = var.approvers
  job           = var.job
  allow_destroy = var.allow_destroy
  parents       = { for name, card in module.cards.cards : name => merge(card, { federations = var.federations, consortiums = var.consortiums }) }
}

output "cards" {
  description = "The card to send to each parent in cards/."
  value       = { for parent, card in module.client.cards : parent => merge(card, { client = local.id }) }
}

output "state" {
  description = "URL of the private state."
  value       = module.client.state
}

output "settings" {
  description = "The functions' client.toml."
  value       = module.client.settings
}
