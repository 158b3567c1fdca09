# An Azure managed identity authenticates to Google with a token from its own tenant, without a service account key or
# impersonation. Permissions are bound directly to its subject.

locals {
  pool = var.pool_id != null ? var.pool_id : "${var.name}-${random_id.this.hex}"
}

# A deleted pool reserves its id for 30 days.
resource "random_id" "this" {
  byte_length = 4
}

resource "google_iam_workload_identity_pool" "this" {
  project                   = var.project_id
  workload_identity_pool_id = local.pool
  display_name              = local.pool
  description               = "Entra tenant ${var.tenant}"
}

resource "google_iam_workload_identity_pool_provider" "this" {
  project                            = var.project_id
  workload_identity_pool_id          = google_iam_workload_identity_pool.this.workload_identity_pool_id
  workload_identity_pool_provider_id = "entra"
  attribute_mapping                  = { "google.subject" = "assertion.sub" }
  attribute_condition                = "assertion.sub in [${join(", ", [for principal in sort(tolist(var.principals)) : "'${principal}'"])}]"
  oidc {
    issuer_uri        = "https://sts.windows.net/${var.tenant}/"
    allowed_audiences = sort(tolist(var.audiences))
  }
}
