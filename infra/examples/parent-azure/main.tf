# The parent, in Azure. Cards that clients sent lie in cards/, each under its id on the roster: cards/hospital-a.json.

terraform {
  required_version = ">= 1.11"
  required_providers {
    azapi = {
      source  = "azure/azapi"
      version = ">= 2.12, < 3"
    }
    azuread = {
      source  = "hashicorp/azuread"
      version = ">= 3.7, < 4"
    }
    azurerm = {
      source  = "hashicorp/azurerm"
      version = ">= 4.55, < 5"
    }
    time = {
      source  = "hashicorp/time"
      version = ">= 0.13, < 1"
    }
  }
}

provider "azuread" {}

provider "azurerm" {
  subscription_id     = var.subscription_id
  storage_use_azuread = true # the storage accounts have no keys
  # Services to turn on in a new subscription; by default the provider turns on sixty.
  resource_provider_registrations = "core"
  resource_providers_to_register  = ["Microsoft.EventGrid", "Microsoft.OperationalInsights", "Microsoft.Web", "microsoft.insights"]
  features {
    storage {
      data_plane_available = false # whoever applies needs no right to data
    }
    resource_group {
      prevent_deletion_if_contains_resources = false # Application Insights adds an alert rule that Terraform does not know
    }
  }
}

variable "subscription_id" {
  description = "The parent's subscription."
  type        = string
}

variable "name" {
  description = "Name of the storage account and the function app, globally unique."
  type        = string
}

variable "location" {
  description = "Azure region."
  type        = string
  default     = "westeurope"
}

variable "package" {
  description = "What `fedbucket package azure --out dist/` wrote."
  type        = string
  default     = "../../../dist/azure-parent.zip"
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

variable "operators" {
  description = "Object ids of the people who may start and inspect studies; null for whoever applies."
  type        = set(string)
  default     = []
}

variable "old_version_days" {
  description = "Days for which the versions that `fedbucket prune` leaves are kept; null for ever."
  type        = number
  default     = null
}

variable "allow_destroy" {
  description = "Whether `terraform destroy`, or another name or location, deletes the parent bucket with all models."
  type        = bool
  default     = false
}

data "azurerm_client_config" "this" {}

resource "azurerm_resource_group" "this" {
  name     = "fedbucket-${var.name}"
  location = var.location
}

resource "azurerm_role_assignment" "operators" {
  for_each             = var.operators == null ? toset([data.azurerm_client_config.this.object_id]) : var.operators
  scope                = azurerm_resource_group.this.id
  role_definition_name = "Storage Blob Data Contributor"
  principal_id         = each.key
}

module "cards" {
  source = "../../modules/cards"
  folder = var.cards
  sender = "client"
}

module "parent" {
  source              = "../../modules/parent-azure"
  name                = var.name
  resource_group_name = azurerm_resource_group.this.name
  location            = azurerm_resource_group.this.location
  package             = var.package
  alert_emails        = var.alert_emails
  old_version_days    = var.old_version_days
  allow_destroy       = var.allow_destroy
  clients             = { for id, card in module.cards.cards : id => merge(card, { federations = var.federations, consortiums = var.consortiums }) }
}

output "bucket" {
  description = "URL of the parent bucket."
  value       = module.parent.bucket
}

output "card" {
  description = "For a client that is not in cards/ yet."
  value       = module.parent.card
}

output "cards" {
  description = "For each client in cards/."
  value       = { for id, card in module.parent.cards : id => merge(card, { client = id }) }
}

output "settings" {
  description = "The parent.toml that the functions have, for `fedbucket doctor`."
  value       = module.parent.settings
}
