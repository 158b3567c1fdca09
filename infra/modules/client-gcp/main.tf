# A client on Google Cloud: private state that no other party can access, an optional inbox, and the functions that
# train.

locals {
  federations = toset(flatten([for parent in var.parents : tolist(parent.federations)]))
  prefix      = "${var.project_id}-${var.name}"
  job         = "${var.name}-job"
  consortiums = toset(flatten([for parent in var.parents : tolist(parent.consortiums)]))
  enabled_alerts = merge(
    { for name, alert in local.alerts : name => merge(alert, { pattern = module.contract.log_patterns[name], event = null }) },
    { for name, alert in module.contract.study_alerts.client : name => merge(alert, { pattern = null }) if var.study_alerts },
  )
  alerts = {
    budget   = { title = "a privacy budget is spent", action = "The site skips rounds that its budget cannot afford. `fedbucket privacy ledger` shows the charges. Only the data owner should grant more." }
    refused  = { title = "a study was refused", action = "Nothing was sent. The log names what differs from the agreement in client.toml, or from the approval." }
    left_out = { title = "an update was not averaged", action = "The ticket reports how the site's last round ended: rejected (with a code), absent, withdrawn (skipped) or void." }
  }
}

module "contract" {
  source      = "../contract"
  consortiums = local.consortiums
  federations = local.federations
  bucket      = "${local.prefix}-inbox"
  identities = [for parent in var.parents : {
    trust  = "gcp-to-azure"
    bucket = parent.bucket
    tenant = parent.access.tenant
    client = parent.access.client
  } if parent.azure != null && parent.access != null]
}

module "inbox" {
  source           = "../bucket-gcp"
  count            = var.inbox ? 1 : 0
  project_id       = var.project_id
  name             = "${local.prefix}-inbox"
  location         = var.region
  access_logs      = var.access_logs
  kms_key          = var.kms_key
  soft_delete_days = var.soft_delete_days
  allow_destroy    = true # the parent can recreate tickets
  labels           = var.labels
}

module "state" {
  source           = "../bucket-gcp"
  project_id       = var.project_id
  name             = "${local.prefix}-state"
  location         = var.region
  access_logs      = var.access_logs
  kms_key          = var.kms_key
  retention        = var.retention
  expiring         = values(module.contract.folders.checkpoints) # checkpoints hold weights without noise
  soft_delete_days = var.soft_delete_days
  allow_destroy    = var.allow_destroy
  labels           = var.labels
}

# on_object and on_timer share one identity, because the sweep does everything that the handler does.
resource "google_service_account" "this" {
  project      = var.project_id
  account_id   = "${var.name}-run"
  display_name = "${var.name}: the functions"
}

locals {
  function_roles = merge(
    {
      state_create = { bucket = module.state.name, role = "roles/storage.objectCreator" }
      state_read   = { bucket = module.state.name, role = "roles/storage.objectViewer" }
    },
    var.inbox ? { inbox_read = { bucket = module.inbox[0].name, role = "roles/storage.objectViewer" } } : {},
    var.data_bucket == null ? {} : { data_read = { bucket = var.data_bucket, role = "roles/storage.objectViewer" } },
  )
}

resource "google_storage_bucket_iam_member" "own" {
  for_each = local.function_roles
  bucket   = each.value.bucket
  role     = each.value.role
  member   = google_service_account.this.member
}

locals {
  settings = join("\n", concat(
    ["state = ${jsonencode(module.state.url)}"],
    ["time_limit = \"${var.time_limit_seconds}s\"", "timer_limit = \"${module.functions.timer_limit_seconds}s\""],
    [for store in module.inbox : "inbox = ${jsonencode(store.url)}"],
    local.member_settings,
    [var.client_toml, module.contract.identities_toml],
  ))
}

module "job" {
  source          = "../client-gcp-job"
  count           = var.job == null ? 0 : 1
  project_id      = var.project_id
  region          = var.region
  timer_region    = var.timer_region
  kms_key         = module.functions.kms_key
  vpc_connector   = var.vpc_connector
  name            = local.job
  image           = var.job.image
  service_account = google_service_account.this.email
  settings        = local.settings
  secrets         = var.secrets
  gpu             = var.job.gpu
  hours           = var.job.hours
  memory_gib      = var.job.memory_gib
  scratch_gib     = var.job.scratch_gib
  cpu             = var.job.cpu
  schedule        = var.job.schedule
  labels          = var.labels
  depends_on      = [module.functions] # it enables the APIs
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
  trigger            = var.inbox && var.job == null ? { bucket = module.inbox[0].name, prefixes = values(module.contract.folders.inbox) } : null
  schedule           = var.schedule
  job                = var.job == null ? null : local.job
  memory_gib         = var.memory_gib
  cpu                = var.cpu
  time_limit_seconds = var.time_limit_seconds
  max_instances      = coalesce(var.max_instances, min(module.functions.quota_instances, 1 + length(local.federations) + 2 * length(local.consortiums))) # a redelivered ticket need not wait
  alerts             = var.alerts ? local.enabled_alerts : null
  alert_emails       = var.alert_emails
  labels             = var.labels
  # For equal versions, pip prefers the CPU build.
  build_environment = var.torch_index == null ? {} : { PIP_EXTRA_INDEX_URL = var.torch_index }
  environment = {
    FEDBUCKET_CLIENT = local.settings
  }
  secrets = var.secrets
}
