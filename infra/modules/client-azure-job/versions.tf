terraform {
  required_version = ">= 1.11"
  required_providers {
    azapi = {
      source  = "azure/azapi"
      version = ">= 2.12, < 3"
    }
    azurerm = {
      source  = "hashicorp/azurerm"
      version = ">= 4.74, < 5"
    }
  }
}
