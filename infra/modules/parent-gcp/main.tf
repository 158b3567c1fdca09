# The parent on Google Cloud: its bucket, the functions that run the rounds, and each client's permissions on its
# prefix.

locals {
  federations = toset(flatten([for client in var.clients : tolist(client.federations)]))
  bucket      = "${var.project_id}-${var.name}"
  consortiums = toset(flatten([for client in var.clients : tolist(client.consortiums)]))
  enabled_alerts = merge(
    { for name, alert in local.alerts : name => merge(alert, { pattern = module.contract.log_patterns[name], event = null }) },
    { for name, alert in module.contract.study_alerts.parent : name => merge(alert, { pattern = null }) if var.study_alerts },
  )
  alerts = {
    rejected = { title = "an update was rejected", action = "The log and the site's receipt for that round give the code and what was expected." }
    late     = { title = "a round is past its deadline", action = "Too few sites have answered: `fedbucket status` lists them. A consortium's study waits. In a stand-alone study, the round is void at twice the deadline." }
  }
}

module "contract" {
  source      = "../contract"
  consortiums = local.consortiums
  federations = local.federations
  identities = [for client in var.clients : {
    trust  = "gcp-to-azure"
    bucket = client.inbox.bucket
    tenant = client.inbox.tenant
    client = client.inbox.client
  } if startswith(try(client.inbox.bucket, ""), "az://")]
}

module "bucket" {
  source           = "../bucket-gcp"
  project_id       = var.project_id
  name             = local.bucket
  location         = var.region
  access_logs      = var.access_logs
  kms_key          = var.kms_key
  retention        = var.retention
  old_version_days = var.old_version_days
  soft_delete_days = var.soft_delete_days
  allow_destroy    = var.allow_destroy
  labels           = var.labels
}

# on_object and on_timer share one identity, because the sweep does everything that the handlers do.
resource "google_service_account" "this" {
  project      = var.project_id
  account_id   = "${var.name}-run"
  display_name = "${var.name}: the functions"
}

# In its own bucket, the parent may create and read, but not overwrite or delete.
resource "google_storage_bucket_iam_member" "parent" {
  for_each = toset(["roles/storage.objectCreator", "roles/storage.objectViewer"])
  bucket   = module.bucket.name
  role     = each.key
  member   = google_service_account.this.member
}

module "functions" {
  source             = "../functions-gcp"
  project_id         = var.project_id
  region             = var.region
  timer_region       = var.timer_region
  kms_key            = var.kms_key
  kms_repository     = var.kms_repository
  vpc_connector      = var.vpc_connector
  access_logs        = var.access_logs
  name               = var.name
  package            = var.package
  service_account    = google_service_account.this.email
  trigger            = { bucket = module.bucket.name }
  schedule           = var.schedule
  memory_gib         = var.memory_gib
  cpu                = var.cpu
  time_limit_seconds = var.time_limit_seconds
  max_instances      = coalesce(var.max_instances, min(module.functions.quota_instances, max(4, 2 * length(var.clients)))) # an update and its receipt each trigger one call
  alerts             = var.alerts ? local.enabled_alerts : null
  alert_emails       = var.alert_emails
  labels             = var.labels
  environment = {
    FEDBUCKET_PARENT = <<-EOT
      bucket = ${jsonencode(module.bucket.url)}
      time_limit = "${var.time_limit_seconds}s"
      workers = ${module.functions.cpu}

      ${module.contract.identities_toml}
    EOT
  }
}
