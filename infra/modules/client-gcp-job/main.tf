# Training as a job: a container that answers rounds while a study makes progress. It may train for a week, and on a
# GPU.

locals {
  hours        = coalesce(var.hours, var.gpu ? 1 : 12)
  uses_preview = var.scratch_gib != null || (var.gpu && local.hours > 1)

  # The time between scheduled executions. `try` returns the first expression whose cron pattern matches.
  interval_minutes = try(
    tonumber(regex("^[*]/([0-9]+) ", var.schedule)[0]),   # every N minutes
    60 * regex("^[0-9]+ [*]/([0-9]+) ", var.schedule)[0], # every N hours
    local.is_hourly ? 60 : local.fallback_minutes,
  )
  is_hourly        = can(regex("^[0-9]+ [*] ", var.schedule))
  fallback_minutes = startswith(var.schedule, "* ") ? 1 : 30 # every minute, or an unrecognised schedule

  # An execution polls until the next one is due, and stops a minute before its own time limit.
  poll_seconds  = max(0, floor(min(60 * local.interval_minutes, local.hours * 3600 - 60)))
  scratch_paths = var.scratch_gib == null ? [] : ["/scratch"]
}

resource "google_cloud_run_v2_job" "this" {
  project             = var.project_id
  location            = var.region
  name                = var.name
  deletion_protection = false # the job has no state: checkpoints are in private state
  labels              = var.labels
  launch_stage        = local.uses_preview ? "BETA" : null

  template {
    template {
      service_account               = var.service_account
      encryption_key                = var.kms_key
      timeout                       = "${local.hours * 3600}s"
      max_retries                   = 10 # paused training exits with 75, which counts as a failure; the retry resumes it
      gpu_zonal_redundancy_disabled = var.gpu ? true : null

      containers {
        image = var.image
        env {
          name  = "FEDBUCKET_CLIENT"
          value = var.settings
        }
        env {
          name  = "FEDBUCKET_POLL_SECONDS"
          value = tostring(local.poll_seconds)
        }
        dynamic "env" {
          for_each = var.secrets
          content {
            name = env.key
            value_source {
              secret_key_ref {
                secret  = env.value
                version = "latest"
              }
            }
          }
        }
        dynamic "env" {
          for_each = local.scratch_paths
          content {
            name  = "FEDBUCKET_SCRATCH"
            value = env.value
          }
        }
        dynamic "volume_mounts" {
          for_each = local.scratch_paths
          content {
            name       = "scratch"
            mount_path = volume_mounts.value
          }
        }
        resources {
          limits = merge(
            { cpu = tostring(var.cpu), memory = "${var.memory_gib}Gi" },
            var.gpu ? { "nvidia.com/gpu" = "1" } : {},
          )
        }
      }

      # Files outside this disk count against the memory limit. Cloud Run deletes the disk when the task ends or crashes.
      dynamic "volumes" {
        for_each = var.scratch_gib[*]
        content {
          name = "scratch"
          empty_dir {
            medium     = "DISK"
            size_limit = "${volumes.value}Gi"
          }
        }
      }

      dynamic "vpc_access" {
        for_each = var.vpc_connector[*]
        content {
          connector = vpc_access.value
          egress    = "ALL_TRAFFIC"
        }
      }

      dynamic "node_selector" {
        for_each = var.gpu ? ["nvidia-l4"] : []
        content {
          accelerator = node_selector.value
        }
      }
    }
  }
}

# The identity that starts the job. It has no other permission.
resource "google_service_account" "waker" {
  project      = var.project_id
  account_id   = "${var.name}-waker"
  display_name = "${var.name}: starts the job"
}

resource "google_cloud_run_v2_job_iam_member" "waker" {
  project  = var.project_id
  location = var.region
  name     = google_cloud_run_v2_job.this.name
  role     = "roles/run.invoker"
  member   = google_service_account.waker.member
}

# An execution skips a round that another one is training, which it sees from the attempt markers in private state.
resource "google_cloud_scheduler_job" "waker" {
  project     = var.project_id
  region      = coalesce(var.timer_region, var.region)
  name        = "${var.name}-waker"
  description = "Starts the job that trains"
  schedule    = var.schedule
  time_zone   = "Etc/UTC"

  http_target {
    http_method = "POST"
    uri         = "https://run.googleapis.com/v2/projects/${var.project_id}/locations/${var.region}/jobs/${google_cloud_run_v2_job.this.name}:run"
    oauth_token {
      service_account_email = google_service_account.waker.email
    }
  }

  depends_on = [google_cloud_run_v2_job_iam_member.waker]
}
