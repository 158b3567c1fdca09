# A parent's permissions here: create and read under inbox/ of its own federations. It has no role on private state or
# data.

locals {
  members = { for name, parent in var.parents : name => parent.gcp != null ? "serviceAccount:${parent.gcp.service_account}" :
    module.trust[parent.azure.tenant].members[parent.azure.principal] if var.inbox
  }
  tenants = { for name, parent in var.parents : parent.azure.tenant => parent.azure... if parent.azure != null && var.inbox }
  inboxes = merge([for name, parent in var.parents : {
    for federation in setunion(parent.federations, parent.consortiums) : federation => name
  } if var.inbox]...)
}

module "trust" {
  source     = "../trust-azure-to-gcp"
  for_each   = local.tenants
  project_id = var.project_id
  name       = var.name
  tenant     = each.key
  audiences  = toset([for azure in each.value : azure.audience])
  principals = toset([for azure in each.value : azure.principal])
}

resource "google_storage_managed_folder" "inbox" {
  for_each      = local.inboxes
  bucket        = module.inbox[0].name
  name          = module.contract.folders.inbox[each.key]
  force_destroy = true # removes only the managed folder and its IAM policy, not the objects
}

resource "google_storage_managed_folder_iam_member" "read_inbox" {
  for_each       = local.inboxes
  bucket         = module.inbox[0].name
  managed_folder = google_storage_managed_folder.inbox[each.key].name
  role           = "roles/storage.objectViewer"
  member         = local.members[each.value]
}

resource "google_storage_managed_folder_iam_member" "create_inbox" {
  for_each       = local.inboxes
  bucket         = module.inbox[0].name
  managed_folder = google_storage_managed_folder.inbox[each.key].name
  role           = "roles/storage.objectCreator"
  member         = local.members[each.value]
  condition {
    title      = "tickets"
    expression = module.contract.gcs_create_conditions.inbox[each.key]
  }
}
