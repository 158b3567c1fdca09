# The parent on Azure. Each client's card is in cards/, named after its id on the roster: cards/hospital-a.json.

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
      version = ">= 4.74, < 5"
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
  # The services to register in a new subscription. By default the provider registers about sixty.
  resource_provider_registrations = "core"
  resource_providers_to_register  = ["Microsoft.EventGrid", "Microsoft.OperationalInsights", "Microsoft.Web", "microsoft.insights"]
  features {
    storage {
      data_plane_available = false # applying needs no data permissions
    }
    resource_group {
      prevent_deletion_if_contains_resources = false # Application Insights adds an alert rule that Terraform does not manage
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
  description = "The zip from `fedbucket package azure --out dist/`."
  type        = string
  default     = "../../../dist/azure-parent.zip"
}

variable "remote_build" {
  description = "Whether Azure installs the libraries, which may fail. Set it to false for a package from `fedbucket package azure --parent-libraries`."
  type        = bool
  default     = true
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
  description = "Object ids of the people who may start and inspect studies; null for the user who applies."
  type        = set(string)
  default     = []
}

variable "old_version_days" {
  description = "Days to keep the object versions that `fedbucket prune` leaves; null to keep them for ever."
  type        = number
  default     = null
}

variable "applier_is_operator" {
  description = "Whether the user who applies is an operator too."
  type        = bool
  default     = false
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
  for_each             = setunion(coalesce(var.operators, []), var.operators == null || var.applier_is_operator ? [data.azurerm_client_config.this.object_id] : [])
  scope                = azurerm_resource_group.this.id
  role_definition_name = "Storage Blob Data Contributor"
  principal_id         = each.key
}

# `prune --delete` erases old versions, which the role above does not allow.
# The condition covers only the studies' folders.
locals {
  blobs         = "Microsoft.Storage/storageAccounts/blobServices/containers/blobs"
  erase_version = "${local.blobs}/deleteBlobVersion/action"
  erasable = [for path in setproduct(setunion(var.federations, var.consortiums), ["public", "rounds", "updates"]) :
    "@Resource[${local.blobs}:path] StringStartsWith '${path[0]}/${path[1]}/'" if path[0] != "ledger"
  ]
}

resource "azurerm_role_definition" "erase" {
  name              = "fedbucket ${var.name}: erase versions"
  scope             = azurerm_resource_group.this.id
  description       = "Delete old versions of blobs"
  assignable_scopes = [azurerm_resource_group.this.id]
  permissions {
    actions      = []
    data_actions = [local.erase_version]
  }
}

resource "azurerm_role_assignment" "erase" {
  for_each           = toset(length(local.erasable) == 0 ? [] : keys(azurerm_role_assignment.operators))
  scope              = azurerm_resource_group.this.id
  role_definition_id = azurerm_role_definition.erase.role_definition_resource_id
  principal_id       = each.key
  condition_version  = "2.0"
  condition          = "((!(ActionMatches{'${local.erase_version}'})) OR (${join(" OR ", local.erasable)}))"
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
  remote_build        = var.remote_build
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



output "operators" {
  description = "Object ids of those who have access to the blobs."
  value       = keys(azurerm_role_assignment.operators)
}
