# A client on Azure. The parent's card is in cards/consortium.json.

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
  resource_providers_to_register  = ["Microsoft.App", "Microsoft.EventGrid", "Microsoft.OperationalInsights", "Microsoft.Web", "microsoft.insights"]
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
  description = "The organisation's subscription."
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
  description = "The zip from `fedbucket package azure --out dist/`, with the libraries added."
  type        = string
  default     = "../../../dist/azure-client.zip"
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

variable "data_container_id" {
  description = "Resource id of the existing container with the private data."
  type        = string
  default     = null
}

variable "data_container" {
  description = "The same container as ACCOUNT/CONTAINER, if it is in this subscription."
  type        = string
  default     = null
}

variable "approvers" {
  description = "Who may approve a consortium's studies: object ids of users or groups."
  type        = set(string)
  default     = []
}

variable "job" {
  description = "A container job that trains instead of the functions, as the module client-azure takes it; null for none."
  type        = any
  default     = null
}

variable "alert_emails" {
  description = "Recipients of alerts."
  type        = set(string)
  default     = []
}

variable "operators" {
  description = "Object ids of the people who administer private state, for example to create the privacy ledger; null for the user who applies."
  type        = set(string)
  default     = []
}

variable "applier_is_operator" {
  description = "Whether the user who applies is an operator too."
  type        = bool
  default     = false
}

variable "allow_destroy" {
  description = "Whether `terraform destroy`, or another name or location, deletes the private state, including the privacy ledger."
  type        = bool
  default     = false
}

data "azurerm_client_config" "this" {}

resource "azurerm_resource_group" "this" {
  name     = "fedbucket-${var.name}"
  location = var.location
}

# Reading data across regions costs money, and may be forbidden. Another subscription cannot be checked.
# The storage account's own data source would copy the account's keys into the Terraform state; a resource listing does not.
# tflint-ignore: terraform_unused_declarations # read for its postcondition
data "azurerm_resources" "data" {
  count               = try(local.data_id_parts[2], null) == var.subscription_id ? 1 : 0
  type                = "Microsoft.Storage/storageAccounts"
  name                = local.data_id_parts[8]
  resource_group_name = local.data_id_parts[4]
  lifecycle {
    postcondition {
      condition     = alltrue([for account in self.resources : account.location == lower(replace(var.location, " ", ""))])
      error_message = "The data are in ${join("", self.resources[*].location)}, and the functions would run in ${var.location}. Rerun `fedbucket join` with --region ${join("", self.resources[*].location)}, or in a root of your own set the variable location."
    }
  }
}

data "azurerm_resources" "named_data" {
  count = var.data_container == null ? 0 : 1
  type  = "Microsoft.Storage/storageAccounts"
  name  = dirname(var.data_container)
  lifecycle {
    postcondition {
      condition     = self.resources[*].location == tolist([lower(replace(var.location, " ", ""))])
      error_message = "Expected the storage account ${dirname(var.data_container)} in this subscription, in ${var.location}. Found it in: ${coalesce(join("", self.resources[*].location), "no region")}."
    }
  }
}

locals {
  data_container_id = var.data_container == null ? var.data_container_id : "${data.azurerm_resources.named_data[0].resources[0].id}/blobServices/default/containers/${basename(var.data_container)}"

  # Part 2 of the resource id is the subscription, part 4 the resource group, and part 8 the storage account.
  data_id_parts = try(split("/", var.data_container_id), null)
  id            = regex("(?m)^id\\s*=\\s*\"([a-z0-9-]+)\"", file("client.toml"))[0]
}

resource "azurerm_role_assignment" "operators" {
  for_each             = setunion(coalesce(var.operators, []), var.operators == null || var.applier_is_operator ? [data.azurerm_client_config.this.object_id] : [])
  scope                = module.client.storage_account_id # not the group, which also holds the masking keys
  role_definition_name = "Storage Blob Data Contributor"
  principal_id         = each.key
}

# `prune --delete` erases old versions, which the role above does not allow.
# The condition covers only models, releases and checkpoints, and so excludes the ledger.
locals {
  blobs         = "Microsoft.Storage/storageAccounts/blobServices/containers/blobs"
  erase_version = "${local.blobs}/deleteBlobVersion/action"
  erasable = [for path in setproduct(setunion(var.federations, var.consortiums), ["checkpoints", "public", "releases"]) :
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
  scope              = module.client.storage_account_id
  role_definition_id = azurerm_role_definition.erase.role_definition_resource_id
  principal_id       = each.key
  condition_version  = "2.0"
  condition          = "((!(ActionMatches{'${local.erase_version}'})) OR (@Resource[Microsoft.Storage/storageAccounts/blobServices/containers:name] StringEquals 'state' AND (${join(" OR ", local.erasable)})))"
}

module "cards" {
  source    = "../../modules/cards"
  folder    = var.cards
  sender    = "parent"
  recipient = local.id
}

module "client" {
  source              = "../../modules/client-azure"
  name                = var.name
  resource_group_name = azurerm_resource_group.this.name
  location            = azurerm_resource_group.this.location
  package             = var.package
  client_toml         = file("client.toml")
  data_container_id   = local.data_container_id
  alert_emails        = var.alert_emails
  approvers           = var.approvers
  job                 = var.job
  allow_destroy       = var.allow_destroy
  parents             = { for name, card in module.cards.cards : name => merge(card, { federations = var.federations, consortiums = var.consortiums }) }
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



output "operators" {
  description = "Object ids of those who have access to the blobs."
  value       = keys(azurerm_role_assignment.operators)
}
