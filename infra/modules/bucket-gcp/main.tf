# A bucket for write-once objects: no public access, no per-object permissions, and recoverable deletions.

resource "google_storage_bucket" "this" {
  # checkov:skip=CKV_GCP_62: usage logs are optional (access_logs)
  # checkov:skip=CKV_GCP_78: versioning is on, except under retention and for masking keys, whose deletion must be final
  project                     = var.project_id
  name                        = var.name
  location                    = var.location
  uniform_bucket_level_access = true
  public_access_prevention    = "enforced"
  force_destroy               = var.allow_destroy
  labels                      = var.labels

  versioning {
    enabled = var.retention == null && !var.erasable # a bucket cannot have both, and retention already prevents replacement
  }
  soft_delete_policy {
    retention_duration_seconds = var.erasable ? 0 : var.soft_delete_days * 86400
  }
  dynamic "encryption" {
    for_each = var.kms_key[*]
    content {
      default_kms_key_name = encryption.value
    }
  }
  dynamic "logging" {
    for_each = var.access_logs[*]
    content {
      log_bucket = logging.value.bucket
    }
  }
  dynamic "retention_policy" {
    for_each = var.retention[*]
    content {
      retention_period = retention_policy.value.days * 86400
      is_locked        = retention_policy.value.locked
    }
  }
  dynamic "lifecycle_rule" {
    for_each = length(var.expiring) > 0 ? [var.expiring] : []
    content {
      action {
        type = "Delete"
      }
      condition {
        age            = 30
        matches_prefix = lifecycle_rule.value
        with_state     = "ANY" # deletes the live object, and then its noncurrent version
      }
    }
  }
  dynamic "lifecycle_rule" {
    for_each = var.old_version_days[*]
    content {
      action {
        type = "Delete"
      }
      condition {
        days_since_noncurrent_time = lifecycle_rule.value
        with_state                 = "ARCHIVED"
      }
    }
  }
}
