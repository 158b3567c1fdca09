# The repository of the functions' images. Its key is fixed at creation, and a function must have its repository's key.
# An existing deployment therefore keeps its keys until `kms_repository` adds a second repository.

locals {
  repository = var.kms_repository == null ? google_artifact_registry_repository.images : google_artifact_registry_repository.encrypted[0]
  kms_key    = local.repository.kms_key_name == "" ? null : local.repository.kms_key_name
}

resource "google_artifact_registry_repository" "images" {
  # checkov:skip=CKV_GCP_84: a customer-managed key is optional
  project       = var.project_id
  location      = var.region
  repository_id = var.name
  description   = "Images that Cloud Build makes of the functions"
  format        = "DOCKER"
  kms_key_name  = var.kms_key
  labels        = var.labels
  cleanup_policies {
    id     = "old"
    action = "DELETE"
    condition {
      older_than = "2592000s" # 30 days
    }
  }
  cleanup_policies {
    id     = "newest"
    action = "KEEP"
    most_recent_versions {
      keep_count = 3
    }
  }
  lifecycle {
    ignore_changes = [kms_key_name] # a replacement would delete the images, including a job's
  }
  depends_on = [time_sleep.services]
}

resource "google_artifact_registry_repository" "encrypted" {
  # checkov:skip=CKV_GCP_84: a customer-managed key is optional
  count         = var.kms_repository == null ? 0 : 1
  project       = var.project_id
  location      = var.region
  repository_id = var.kms_repository
  description   = "Images that Cloud Build makes of the functions"
  format        = "DOCKER"
  kms_key_name  = var.kms_key
  labels        = var.labels
  cleanup_policies {
    id     = "old"
    action = "DELETE"
    condition {
      older_than = "2592000s" # 30 days
    }
  }
  cleanup_policies {
    id     = "newest"
    action = "KEEP"
    most_recent_versions {
      keep_count = 3
    }
  }
  depends_on = [time_sleep.services]
}

check "key_covers_everything" {
  assert {
    condition     = local.kms_key == var.kms_key
    error_message = "Only the buckets follow kms_key. The images, functions and topics keep the key with which the image repository was created. To change theirs, let their service agents use the key, and set kms_repository to a new name."
  }
}
