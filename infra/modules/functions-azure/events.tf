# New blobs → Event Grid → queue. Events that cannot be delivered for a day go to a separate storage account.

# Event Grid needs write access to every blob of the account that holds dead letters, so this one holds nothing else.
module "dead_letters" {
  source               = "../storage-azure"
  count                = var.watch == null ? 0 : 1
  name                 = local.dead_letter_account
  resource_group_name  = var.resource_group_name
  location             = var.location
  customer_managed_key = var.customer_managed_key
  access_logs          = var.access_logs
  containers           = ["dead-letters"]
  replication          = "LRS"
  soft_delete_days     = 7
  allow_destroy        = true
  tags                 = var.tags
}

# An account can have only one system topic, and another event consumer may already have created it.

data "azurerm_eventgrid_system_topic" "existing" {
  count               = var.watch != null && var.system_topic != null ? 1 : 0
  name                = var.system_topic
  resource_group_name = var.resource_group_name

  lifecycle {
    postcondition {
      condition     = try(self.identity[0].principal_id, "") != ""
      error_message = "The topic ${var.system_topic} has no identity for delivering events. Run: az eventgrid system-topic update --resource-group ${var.resource_group_name} --name ${var.system_topic} --identity systemassigned"
    }
  }
}

resource "azurerm_eventgrid_system_topic" "this" {
  count               = var.watch != null && var.system_topic == null ? 1 : 0
  name                = var.name
  resource_group_name = var.resource_group_name
  location            = var.location
  source_resource_id  = var.watch.account_id
  topic_type          = "Microsoft.Storage.StorageAccounts"
  tags                = var.tags
  identity {
    type = "SystemAssigned"
  }
}

locals {
  topic = one([for topic in concat(azurerm_eventgrid_system_topic.this, data.azurerm_eventgrid_system_topic.existing) :
    { id = topic.id, name = topic.name, principal_id = topic.identity[0].principal_id }
  ])
}

resource "azurerm_eventgrid_system_topic_event_subscription" "this" {
  count                 = var.watch == null ? 0 : 1
  name                  = local.queue
  resource_group_name   = var.resource_group_name
  system_topic          = local.topic.name
  event_delivery_schema = "EventGridSchema"
  included_event_types  = ["Microsoft.Storage.BlobCreated"]

  subject_filter {
    subject_begins_with = var.watch.begins_with
    subject_ends_with   = var.watch.ends_with
    case_sensitive      = true
  }
  advanced_filter {
    string_contains {
      key    = "subject"
      values = var.watch.contains
    }
  }
  storage_queue_endpoint {
    storage_account_id                    = module.host.id
    queue_name                            = azurerm_storage_queue.this[local.queue].name
    queue_message_time_to_live_in_seconds = var.job == null ? 604800 : 3600 # a week leaves time to fix a handler; a job's schedule has polled within about an hour
  }
  delivery_identity {
    type = "SystemAssigned"
  }
  retry_policy {
    max_delivery_attempts = 30
    event_time_to_live    = 1440
  }
  storage_blob_dead_letter_destination {
    storage_account_id          = module.dead_letters[0].id
    storage_blob_container_name = "dead-letters"
  }
  dead_letter_identity {
    type = "SystemAssigned"
  }

  depends_on = [time_sleep.event_roles, module.dead_letters]
}
