# One zip as one function app with two functions: on_object, triggered by a queue that Event Grid fills with new blobs,
# and on_timer. The app accepts no requests. Its own storage (locks, queues, package) is in a separate account.

locals {
  host_account        = "${var.name}host"
  dead_letter_account = "${var.name}dead"
  queue               = "objects"
  resource_group_id   = "/subscriptions/${data.azurerm_client_config.this.subscription_id}/resourceGroups/${var.resource_group_name}"
  # With a job, disable the functions: they would train too, and consume the messages that start the job.
  disabled_functions = { for entry_point in ["on_object", "on_timer"] : "AzureWebJobs.${entry_point}.Disabled" => "true" if var.job != null }
  settings = merge(var.settings, local.disabled_functions, {
    AZURE_CLIENT_ID                             = var.identity.client_id # selects the identity for the SDK
    AzureFunctionsJobHost__functionTimeout      = format("%02d:%02d:%02d", floor(var.time_limit_seconds / 3600), floor(var.time_limit_seconds / 60) % 60, var.time_limit_seconds % 60)
    AzureWebJobsStorage__accountName            = local.host_account # never set AzureWebJobsStorage, even to "": the host reads it as a connection string
    AzureWebJobsStorage__credential             = "managedidentity"
    AzureWebJobsStorage__clientId               = var.identity.client_id
    APPLICATIONINSIGHTS_CONNECTION_STRING       = nonsensitive(azurerm_application_insights.this.connection_string) # not a secret: the log's key authentication is disabled
    APPLICATIONINSIGHTS_AUTHENTICATION_STRING   = "Authorization=AAD;ClientId=${var.identity.client_id}"
    FEDBUCKET_QUEUE                             = local.queue
    FEDBUCKET_QUEUE_CONNECTION__queueServiceUri = module.host.endpoints.queue
    FEDBUCKET_QUEUE_CONNECTION__credential      = "managedidentity"
    FEDBUCKET_QUEUE_CONNECTION__clientId        = var.identity.client_id
    FEDBUCKET_TIMER                             = var.schedule
    FEDBUCKET_ALERTS                            = tostring(var.alerts != null && length(var.alert_emails) > 0) # for `fedbucket doctor`
  })
}

data "azurerm_client_config" "this" {}

module "host" {
  source               = "../storage-azure"
  name                 = local.host_account
  resource_group_name  = var.resource_group_name
  location             = var.location
  customer_managed_key = var.customer_managed_key
  access_logs          = var.access_logs
  containers           = ["package"]
  replication          = "LRS" # nothing in it outlives the app
  soft_delete_days     = 7
  allow_destroy        = true
  tags                 = var.tags
}

resource "azurerm_storage_queue" "this" {
  for_each           = toset([local.queue, "${local.queue}-poison"]) # the runtime moves messages that failed too often to the second
  name               = each.key
  storage_account_id = module.host.id
}

resource "azurerm_service_plan" "this" {
  # checkov:skip=CKV_AZURE_212: Flex Consumption scales on demand, and to zero between rounds
  # checkov:skip=CKV_AZURE_225: a zone failure only delays a round, which the timer resumes
  name                = var.name
  resource_group_name = var.resource_group_name
  location            = var.location
  os_type             = "Linux"
  sku_name            = "FC1"
  tags                = var.tags
}

# Uses azapi, because azurerm's resource writes a keyless connection string at every apply, and each change of an app's
# settings kills the running calls.
resource "azapi_resource" "app" {
  type      = "Microsoft.Web/sites@2025-05-01"
  name      = var.name
  parent_id = local.resource_group_id
  location  = var.location
  tags      = var.tags

  identity {
    type         = "UserAssigned"
    identity_ids = [var.identity.id]
  }

  body = {
    kind = "functionapp,linux"
    properties = {
      serverFarmId              = azurerm_service_plan.this.id
      virtualNetworkSubnetId    = var.subnet_id
      httpsOnly                 = true
      keyVaultReferenceIdentity = var.identity.id # for settings from Key Vault
      functionAppConfig = {
        runtime             = { name = "python", version = "3.14" } # from 3.13 on, the app's imports are isolated from the worker's
        scaleAndConcurrency = { instanceMemoryMB = var.memory_mb, maximumInstanceCount = var.max_instances }
        siteUpdateStrategy  = { type = "RollingUpdate" } # lets running calls finish; by default they are killed
        deployment = {
          storage = {
            type           = "blobContainer"
            value          = "${module.host.endpoints.blob}package"
            authentication = { type = "UserAssignedIdentity", userAssignedIdentityResourceId = var.identity.id }
          }
        }
      }
      siteConfig = {
        minTlsVersion                       = "1.2"
        scmMinTlsVersion                    = "1.2"
        ipSecurityRestrictionsDefaultAction = "Deny" # the app takes no requests; publishing uses the SCM endpoint, with a token
        appSettings                         = [for name, value in local.settings : { name = name, value = value }]
      }
    }
  }

  ignore_casing             = true  # Azure returns serverfarms where azurerm has serverFarms
  schema_validation_enabled = false # some azapi versions do not know siteUpdateStrategy

  lifecycle {
    ignore_changes = [ # Azure sets these to link the app to its log
      tags["hidden-link: /app-insights-resource-id"],
      tags["hidden-link: /app-insights-instrumentation-key"],
      tags["hidden-link: /app-insights-conn-string"],
    ]
  }

  # Depend on the whole account, because the package's container is named above but not referenced.
  depends_on = [module.host, azurerm_role_assignment.this, azurerm_role_assignment.take]
}

# Disable password authentication for publishing.
resource "azapi_update_resource" "passwords" {
  for_each  = toset(["ftp", "scm"])
  type      = "Microsoft.Web/sites/basicPublishingCredentialsPolicies@2024-11-01"
  name      = each.key
  parent_id = azapi_resource.app.id
  body      = { properties = { allow = false } }
}

# The Azure CLI publishes with the token of the user who applies. A package with a new hash is published again.
resource "terraform_data" "published" {
  triggers_replace = [filesha256(var.package), azapi_resource.app.id, var.remote_build]

  provisioner "local-exec" {
    command = "az functionapp deployment source config-zip --subscription \"$SUBSCRIPTION\" --resource-group \"$GROUP\" --name \"$NAME\" --src \"$PACKAGE\" --build-remote \"$BUILD\" --timeout 900"
    environment = {
      SUBSCRIPTION = data.azurerm_client_config.this.subscription_id
      GROUP        = var.resource_group_name
      NAME         = azapi_resource.app.name
      PACKAGE      = abspath(var.package)
      BUILD        = var.remote_build
    }
  }

  depends_on = [azapi_update_resource.passwords, time_sleep.host_roles]
}

# Publishing can succeed without registering a function. After a failure here, the next apply checks again.
resource "terraform_data" "registered" {
  count            = var.job == null ? 1 : 0
  triggers_replace = [terraform_data.published.id]

  provisioner "local-exec" {
    command     = "sh register.sh"
    working_dir = path.module
    environment = { APP_ID = azapi_resource.app.id }
  }
}
