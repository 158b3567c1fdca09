# One zip as two functions: on_object, triggered by new objects in a bucket, and on_timer, called on a schedule. Neither
# is reachable from outside, and only its trigger may call it.

locals {
  services = [
    "artifactregistry", "cloudbuild", "cloudfunctions", "cloudresourcemanager", "cloudscheduler", "iam", "iamcredentials",
    "logging", "monitoring", "pubsub", "run", "storage", "sts",
  ]
  entry_points = var.trigger == null ? ["on_timer"] : ["on_object", "on_timer"]
  cpu          = coalesce(var.cpu, var.memory_gib <= 4 ? 1 : var.memory_gib / 4) # Cloud Run needs at least one vCPU per 4 GiB
  # Tell the functions whether alerts exist: `fedbucket doctor` asks them, and they cannot read alert policies.
  environment = merge(var.environment, { FEDBUCKET_ALERTS = tostring(var.alerts != null && length(var.alert_emails) > 0) })
  time_limits = { on_object = var.time_limit_seconds, on_timer = 1800 } # the longest that Cloud Scheduler waits

  # A new project's quota is 20 vCPUs and 40 GiB per region, and Google refuses a function that could exceed it. The
  # timer takes one instance.
  quota_instances = max(1, floor(min(20 / local.cpu, 40 / var.memory_gib)) - 1)
}

resource "google_project_service" "this" {
  for_each           = toset(local.services)
  project            = var.project_id
  service            = "${each.key}.googleapis.com"
  disable_on_destroy = false # others in the project may use it
}

# Wait for new APIs and IAM grants to propagate, because a function whose build failed has to be recreated.
resource "time_sleep" "services" {
  create_duration = "60s"
  triggers        = { services = join(" ", local.services) }
  depends_on      = [google_project_service.this]
}

resource "time_sleep" "rights" {
  create_duration = "120s"
  triggers        = merge({ for name, account in google_service_account.this : name => account.unique_id }, var.secrets, { for name in var.kms_repository[*] : "repository" => name })
  depends_on = [
    google_project_iam_member.this,
    google_artifact_registry_repository_iam_member.build,
    google_artifact_registry_repository_iam_member.build_encrypted,
    google_storage_bucket_iam_member.build,
    google_pubsub_topic_iam_member.publisher,
    google_secret_manager_secret_iam_member.this,
  ]
}

data "google_project" "this" {
  project_id = var.project_id
}

module "code" {
  source           = "../bucket-gcp"
  project_id       = var.project_id
  name             = "${var.project_id}-${var.name}-code"
  location         = var.region
  kms_key          = var.kms_key
  access_logs      = var.access_logs
  old_version_days = 30
  soft_delete_days = 7
  allow_destroy    = true # packages are reproducible byte for byte
  labels           = var.labels
}

resource "google_storage_bucket_object" "package" {
  bucket = module.code.name
  name   = "${trimsuffix(basename(var.package), ".zip")}-${filesha256(var.package)}.zip"
  source = var.package
}

resource "google_cloudfunctions2_function" "this" {
  for_each     = toset(local.entry_points)
  project      = var.project_id
  location     = var.region
  name         = "${var.name}-${replace(each.key, "_", "-")}"
  description  = each.key == "on_object" ? "Triggered by new objects" : "Periodic sweep"
  kms_key_name = local.kms_key
  labels       = var.labels

  build_config {
    runtime               = "python314"
    entry_point           = each.key
    docker_repository     = local.repository.id
    environment_variables = merge({ GOOGLE_PYTHON_PACKAGE_MANAGER = "pip" }, var.build_environment) # the default, uv, ignores pip's settings
    service_account       = "projects/${var.project_id}/serviceAccounts/${google_service_account.this["build"].email}"
    source {
      storage_source {
        bucket = module.code.name
        object = google_storage_bucket_object.package.name
      }
    }
  }

  service_config {
    service_account_email            = var.service_account
    ingress_settings                 = "ALLOW_INTERNAL_ONLY"
    vpc_connector                    = var.vpc_connector
    vpc_connector_egress_settings    = var.vpc_connector == null ? null : "ALL_TRAFFIC" # storage has public addresses
    available_memory                 = "${var.memory_gib}Gi"
    available_cpu                    = tostring(local.cpu)
    timeout_seconds                  = local.time_limits[each.key]
    max_instance_count               = each.key == "on_object" ? var.max_instances : 1
    max_instance_request_concurrency = 1 # memory is sized for one call
    all_traffic_on_latest_revision   = true
    environment_variables            = local.environment
    dynamic "secret_environment_variables" {
      for_each = var.secrets
      content {
        key        = secret_environment_variables.key
        project_id = var.project_id
        secret     = secret_environment_variables.value
        version    = "latest"
      }
    }
  }

  depends_on = [time_sleep.rights]
}

resource "google_cloud_scheduler_job" "timer" {
  project          = var.project_id
  region           = coalesce(var.timer_region, var.region)
  name             = "${var.name}-timer"
  description      = "Periodic sweep"
  schedule         = var.schedule
  paused           = var.job != null
  time_zone        = "Etc/UTC"
  attempt_deadline = "${local.time_limits.on_timer}s"

  http_target {
    http_method = "POST"
    uri         = google_cloudfunctions2_function.this["on_timer"].service_config[0].uri
    oidc_token {
      service_account_email = google_service_account.this["timer"].email
      audience              = google_cloudfunctions2_function.this["on_timer"].service_config[0].uri
    }
  }

  depends_on = [google_cloud_run_service_iam_member.invoker]
}
