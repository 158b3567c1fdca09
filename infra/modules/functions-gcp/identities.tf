# One identity each for building, event delivery and the timer. None of them can access data.

locals {
  callers = var.trigger == null ? { on_timer = "timer" } : { on_object = "trigger", on_timer = "timer" }

  # The only project-level grants. Google offers no narrower scope for the first. The second is limited to the
  # Google-managed bucket that holds a build's source.
  project_roles = {
    build_log    = { role = "roles/logging.logWriter", bucket = null }
    build_source = { role = "roles/storage.objectViewer", bucket = "gcf-v2-sources-${data.google_project.this.number}-${var.region}" }
  }
}

data "google_storage_project_service_account" "this" {
  project = var.project_id
}

resource "google_service_account" "this" {
  for_each     = toset(concat(["build"], values(local.callers)))
  project      = var.project_id
  account_id   = "${var.name}-${each.key}"
  display_name = "${var.name}: ${each.key}"
  depends_on   = [time_sleep.services]
}

resource "google_project_iam_member" "this" {
  for_each = local.project_roles
  project  = var.project_id
  role     = each.value.role
  member   = google_service_account.this["build"].member
  dynamic "condition" {
    for_each = each.value.bucket[*]
    content {
      title = "one bucket"
      expression = join(" || ", concat(
        ["resource.name == \"projects/_/buckets/${condition.value}\""],
        ["resource.name.startsWith(\"projects/_/buckets/${condition.value}/objects/\")"],
        # With a key, Google appends the key's hash to the bucket's name.
        local.kms_key == null ? [] : ["resource.name.startsWith(\"projects/_/buckets/${condition.value}-\")"],
      ))
    }
  }
}

resource "google_storage_bucket_iam_member" "build" {
  bucket = module.code.name
  role   = "roles/storage.objectViewer"
  member = google_service_account.this["build"].member
}

resource "google_artifact_registry_repository_iam_member" "build" {
  project    = var.project_id
  location   = var.region
  repository = google_artifact_registry_repository.images.name
  role       = "roles/artifactregistry.writer"
  member     = google_service_account.this["build"].member
}

resource "google_artifact_registry_repository_iam_member" "build_encrypted" {
  count      = var.kms_repository == null ? 0 : 1
  project    = var.project_id
  location   = var.region
  repository = google_artifact_registry_repository.encrypted[0].name
  role       = "roles/artifactregistry.writer"
  member     = google_service_account.this["build"].member
}

resource "google_cloud_run_service_iam_member" "invoker" {
  for_each = local.callers
  project  = var.project_id
  location = var.region
  service  = google_cloudfunctions2_function.this[each.key].name
  role     = "roles/run.invoker"
  member   = google_service_account.this[each.value].member
  lifecycle {
    replace_triggered_by = [google_cloudfunctions2_function.this[each.key].id] # a recreated function loses its IAM bindings
  }
}

resource "google_secret_manager_secret_iam_member" "this" {
  for_each  = var.secrets
  project   = var.project_id
  secret_id = each.value
  role      = "roles/secretmanager.secretAccessor"
  member    = "serviceAccount:${var.service_account}"
}
