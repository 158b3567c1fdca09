# A consortium member's additional buckets: one for approvals, which people write and the functions only read, and one
# for masking keys, the only one in which the functions may delete.

locals {
  is_member = length(local.consortiums) > 0
  member_settings = concat(
    [for store in module.approvals : "approvals = ${jsonencode(store.url)}"],
    [for store in module.masking_keys : "masking_keys = ${jsonencode(store.url)}"],
  )
  approver_roles = {
    approvals_create = { bucket = one(module.approvals[*].name), role = "roles/storage.objectCreator", condition = null }
    approvals_read   = { bucket = one(module.approvals[*].name), role = "roles/storage.objectViewer", condition = null }
    state_read       = { bucket = module.state.name, role = "roles/storage.objectViewer", condition = null }
    ledger_create    = { bucket = module.state.name, role = "roles/storage.objectCreator", condition = module.state_contract.ledger_conditions.gcs }
  }
}

module "state_contract" {
  source = "../contract"
  bucket = "${local.prefix}-state"
}

module "approvals" {
  source           = "../bucket-gcp"
  count            = local.is_member ? 1 : 0
  project_id       = var.project_id
  name             = "${local.prefix}-approvals"
  location         = var.region
  access_logs      = var.access_logs
  kms_key          = var.kms_key
  retention        = var.retention
  soft_delete_days = var.soft_delete_days
  allow_destroy    = var.allow_destroy
  labels           = var.labels
}

module "masking_keys" {
  source        = "../bucket-gcp"
  count         = local.is_member ? 1 : 0
  project_id    = var.project_id
  name          = "${local.prefix}-keys"
  location      = var.region
  access_logs   = var.access_logs
  kms_key       = var.kms_key
  erasable      = true # a restored key would unmask past uploads
  allow_destroy = true
  labels        = var.labels
}

resource "google_storage_bucket_iam_member" "studies" {
  for_each = { for name, grant in {
    approvals    = { bucket = one(module.approvals[*].name), role = "roles/storage.objectViewer" }
    masking_keys = { bucket = one(module.masking_keys[*].name), role = "roles/storage.objectUser" }
  } : name => grant if local.is_member }
  bucket = each.value.bucket
  role   = each.value.role
  member = google_service_account.this.member
}

resource "google_storage_bucket_iam_member" "approvers" {
  for_each = { for pair in setproduct(var.approvers, keys(local.approver_roles)) :
    "${pair[0]} ${pair[1]}" => merge(local.approver_roles[pair[1]], { member = pair[0] }) if local.is_member
  }
  bucket = each.value.bucket
  role   = each.value.role
  member = each.value.member
  dynamic "condition" {
    for_each = each.value.condition[*]
    content {
      title      = "ledger entries"
      expression = condition.value
    }
  }
}
