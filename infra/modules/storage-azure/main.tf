# A storage account for write-once blobs: no access keys, no public access, and recoverable deletions.

resource "azurerm_storage_account" "this" {
  # checkov:skip=CKV_AZURE_33: classic logging of queues needs account keys, which are disabled
  # checkov:skip=CKV_AZURE_59: the other cloud's functions reach it over the internet, with tokens; there are no keys
  # checkov:skip=CKV_AZURE_206: ZRS by default, which keeps data in its region, as many organisations must
  # checkov:skip=CKV2_AZURE_1: a customer-managed key is optional
  # checkov:skip=CKV2_AZURE_33: the other cloud's functions reach it over the internet, with tokens
  # checkov:skip=CKV2_AZURE_38: soft delete is on, except for masking keys, whose deletion must be final
  name                             = var.name
  resource_group_name              = var.resource_group_name
  location                         = var.location
  account_kind                     = "StorageV2"
  account_tier                     = "Standard"
  account_replication_type         = var.replication
  shared_access_key_enabled        = false
  default_to_oauth_authentication  = true
  local_user_enabled               = false
  allow_nested_items_to_be_public  = false
  cross_tenant_replication_enabled = false
  https_traffic_only_enabled       = true
  min_tls_version                  = "TLS1_2"
  tags                             = var.tags

  infrastructure_encryption_enabled = true

  sas_policy {
    expiration_period = "00.01:00:00" # without account keys, only user delegation SAS tokens are possible
  }

  blob_properties {
    versioning_enabled = !var.erasable
    dynamic "delete_retention_policy" {
      for_each = var.erasable ? [] : [var.soft_delete_days]
      content {
        days = delete_retention_policy.value
      }
    }
    dynamic "container_delete_retention_policy" {
      for_each = var.erasable ? [] : [var.soft_delete_days]
      content {
        days = container_delete_retention_policy.value
      }
    }
  }

  dynamic "identity" {
    for_each = var.customer_managed_key[*]
    content {
      type         = "UserAssigned"
      identity_ids = [identity.value.identity_id]
    }
  }
  dynamic "customer_managed_key" {
    for_each = var.customer_managed_key[*]
    content {
      key_vault_key_id          = customer_managed_key.value.key_id
      user_assigned_identity_id = customer_managed_key.value.identity_id
    }
  }
}

resource "azurerm_storage_container" "this" {
  # checkov:skip=CKV2_AZURE_21: logs of reads are optional (access_logs)
  for_each              = var.containers
  name                  = each.key
  storage_account_id    = azurerm_storage_account.this.id
  container_access_type = "private"
}

resource "azurerm_monitor_diagnostic_setting" "access" {
  count                      = var.access_logs == null ? 0 : 1
  name                       = "fedbucket-access"
  target_resource_id         = "${azurerm_storage_account.this.id}/blobServices/default"
  log_analytics_workspace_id = var.access_logs.workspace_id
  dynamic "enabled_log" {
    for_each = ["StorageRead", "StorageWrite", "StorageDelete"]
    content {
      category = enabled_log.value
    }
  }
}

resource "azurerm_storage_management_policy" "this" {
  count              = length(var.expiring) > 0 || var.old_version_days != null ? 1 : 0
  storage_account_id = azurerm_storage_account.this.id
  dynamic "rule" {
    for_each = chunklist(sort(var.expiring), 10) # a rule takes at most ten prefixes
    content {
      name    = "expiring${rule.key}"
      enabled = true
      filters {
        prefix_match = rule.value
        blob_types   = ["blockBlob"]
      }
      actions {
        base_blob {
          delete_after_days_since_creation_greater_than = 30
        }
        version { # the version that deleting the blob leaves
          delete_after_days_since_creation = 30
        }
      }
    }
  }
  dynamic "rule" {
    for_each = var.old_version_days[*]
    content {
      name    = "oldversions"
      enabled = true
      filters {
        blob_types = ["blockBlob"]
      }
      actions {
        version {
          delete_after_days_since_creation = rule.value
        }
      }
    }
  }
}

resource "azurerm_storage_container_immutability_policy" "this" {
  for_each                              = var.retention == null ? toset([]) : var.containers
  storage_container_resource_manager_id = azurerm_storage_container.this[each.key].id
  immutability_period_in_days           = var.retention.days
  locked                                = var.retention.locked
}

# Azure deletes an account with all its content. This guard is destroyed first, and fails unless allow_destroy is set.
resource "terraform_data" "kept" {
  input            = { account = var.name, allowed = var.allow_destroy }
  triggers_replace = [var.name, var.resource_group_name, var.location] # changing any of these replaces the account
  depends_on       = [azurerm_storage_container.this]

  provisioner "local-exec" {
    when    = destroy
    command = self.input.allowed ? "exit 0" : "echo 'The storage account ${self.input.account} was not deleted. To delete it with its data, apply allow_destroy = true first.' >&2; exit 1"
  }
}
