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
