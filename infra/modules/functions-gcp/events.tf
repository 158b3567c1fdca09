# Events flow from a bucket notification through a topic to a subscription that calls on_object. This module manages all
# three, because the subscription that Google creates for a trigger has no configurable deadline and no dead-letter
# topic.

locals {
  # Cloud Storage allows ten notifications per event type and bucket. With more prefixes, one covers all objects.
  prefixes          = var.trigger == null ? [] : contains(range(1, 11), length(var.trigger.prefixes)) ? tolist(var.trigger.prefixes) : [""]
  topics            = var.trigger == null ? [] : ["objects", "objects-dead"]
  pubsub_agent      = "serviceAccount:service-${data.google_project.this.number}@gcp-sa-pubsub.iam.gserviceaccount.com"
  message_retention = "604800s" # seven days
}

resource "google_pubsub_topic" "this" {
  # checkov:skip=CKV_GCP_83: a message holds only the metadata of an object; a customer-managed key is optional
  for_each     = toset(local.topics)
  project      = var.project_id
  name         = "${var.name}-${each.key}"
  kms_key_name = local.kms_key
  labels       = var.labels
  depends_on   = [time_sleep.services]
}

resource "google_pubsub_topic_iam_member" "publisher" {
  for_each = { for name, member in {
    objects      = data.google_storage_project_service_account.this.member
    objects-dead = local.pubsub_agent
  } : name => member if var.trigger != null }
  project = var.project_id
  topic   = google_pubsub_topic.this[each.key].name
  role    = "roles/pubsub.publisher"
  member  = each.value
}

resource "google_storage_notification" "this" {
  for_each           = toset(local.prefixes)
  bucket             = var.trigger.bucket
  topic              = google_pubsub_topic.this["objects"].id
  event_types        = ["OBJECT_FINALIZE"]
  object_name_prefix = each.key == "" ? null : each.key
  payload_format     = "JSON_API_V1"
  depends_on         = [time_sleep.rights]
}

resource "google_pubsub_subscription" "objects" {
  count                      = var.trigger == null ? 0 : 1
  project                    = var.project_id
  name                       = "${var.name}-objects"
  topic                      = google_pubsub_topic.this["objects"].id
  ack_deadline_seconds       = 600 # the maximum, so that a call ends before its event is redelivered
  message_retention_duration = local.message_retention
  labels                     = var.labels
  expiration_policy {
    ttl = "" # by default, a subscription expires after 31 idle days
  }
  push_config {
    push_endpoint = google_cloudfunctions2_function.this["on_object"].service_config[0].uri
    oidc_token {
      service_account_email = google_service_account.this["trigger"].email
      audience              = google_cloudfunctions2_function.this["on_object"].service_config[0].uri
    }
  }
  retry_policy {
    minimum_backoff = "10s"
    maximum_backoff = "${floor(var.time_limit_seconds / 2)}s" # paused training resumes before the timer considers it dead
  }
  dead_letter_policy {
    dead_letter_topic     = google_pubsub_topic.this["objects-dead"].id
    max_delivery_attempts = 100
  }
  depends_on = [
    google_cloud_run_service_iam_member.invoker, google_pubsub_topic_iam_member.publisher, google_service_account_iam_member.token,
  ]
}

resource "google_pubsub_subscription" "dead" {
  count                      = var.trigger == null ? 0 : 1
  project                    = var.project_id
  name                       = "${var.name}-objects-dead"
  topic                      = google_pubsub_topic.this["objects-dead"].id
  message_retention_duration = local.message_retention
  labels                     = var.labels
  expiration_policy {
    ttl = ""
  }
}

resource "google_pubsub_subscription_iam_member" "dead_letters" {
  count        = var.trigger == null ? 0 : 1
  project      = var.project_id
  subscription = google_pubsub_subscription.objects[0].name
  role         = "roles/pubsub.subscriber"
  member       = local.pubsub_agent
}

# In projects created before April 2021, Pub/Sub needs this grant to call as the trigger. Elsewhere it has no effect.
resource "google_service_account_iam_member" "token" {
  count              = var.trigger == null ? 0 : 1
  service_account_id = google_service_account.this["trigger"].name
  role               = "roles/iam.serviceAccountTokenCreator"
  member             = local.pubsub_agent
}
