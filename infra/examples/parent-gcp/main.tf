# The parent on Google Cloud. Each client's card is in cards/, named after its id on the roster: cards/hospital-a.json.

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
  description = "The parent's project."
  type        = string
}

variable "region" {
  description = "Region of the bucket and the functions."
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
  default     = "../../../dist/gcp-parent.zip"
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
  description = "Folder of the clients' cards."
  type        = string
  default     = "cards"
}

variable "alert_emails" {
  description = "Recipients of alerts."
  type        = set(string)
  default     = []
}

variable "old_version_days" {
  description = "Days to keep the object versions that `fedbucket prune` leaves; null to keep them for ever."
  type        = number
  default     = null
}

variable "allow_destroy" {
  description = "Whether `terraform destroy` deletes the parent bucket with all models."
  type        = bool
  default     = false
}

module "cards" {
  source = "../../modules/cards"
  folder = var.cards
  sender = "client"
}

module "parent" {
  source           = "../../modules/parent-gcp"
  project_id       = var.project_id
  region           = var.region
  timer_region     = var.timer_region
  package          = var.package
  alert_emails     = var.alert_emails
  old_version_days = var.old_version_days
  allow_destroy    = var.allow_destroy
  clients          = { for id, card in module.cards.cards : id => merge(card, { federations = var.federations, consortiums = var.consortiums }) }
}

output "bucket" {
  description = "URL of the parent bucket."
  value       = module.parent.bucket
}

output "card" {
  description = "The card to send to a client that is not in cards/ yet."
  value       = module.parent.card
}

output "cards" {
  description = "The card to send to each client in cards/."
  value       = { for id, card in module.parent.cards : id => merge(card, { client = id }) }
}

output "settings" {
  description = "The functions' parent.toml, for `fedbucket doctor`."
  value       = module.parent.settings
}
