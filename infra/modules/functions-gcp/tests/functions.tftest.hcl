mock_provider "time" {}

mock_provider "google" {
  override_during = plan
  mock_resource "google_cloudfunctions2_function" {
    defaults = { url = "https://x.cloudfunctions.net/timer", id = "projects/p/locations/europe-west1/functions/x" }
  }
  mock_data "google_project" {
    defaults = { number = "7" }
  }
  mock_data "google_storage_project_service_account" {
    defaults = { member = "serviceAccount:service-7@gs-project-accounts.iam.gserviceaccount.com" }
  }
}

# Use names in Google's format instead of random strings.
override_resource {
  target          = google_pubsub_topic.this["objects"]
  override_during = plan
  values          = { id = "projects/p/topics/fedbucket-objects" }
}

override_resource {
  target          = google_pubsub_topic.this["objects-dead"]
  override_during = plan
  values          = { id = "projects/p/topics/fedbucket-objects-dead" }
}

override_resource {
  target          = google_service_account.this["build"]
  override_during = plan
  values          = { email = "build@p.iam.gserviceaccount.com", member = "serviceAccount:build@p.iam.gserviceaccount.com" }
}

override_resource {
  target          = google_service_account.this["trigger"]
  override_during = plan
  values          = { name = "projects/p/serviceAccounts/trigger@project-x.iam.gserviceaccount.com", email = "trigger@p.iam.gserviceaccount.com", member = "serviceAccount:trigger@p.iam.gserviceaccount.com" }
}

override_resource {
  target          = google_service_account.this["timer"]
  override_during = plan
  values          = { email = "timer@p.iam.gserviceaccount.com", member = "serviceAccount:timer@p.iam.gserviceaccount.com" }
}

variables {
  project_id      = "p"
  region          = "europe-west1"
  name            = "fedbucket"
  package         = "main.tf"
  environment     = { FEDBUCKET_PARENT = "bucket = \"gs://b\"" }
  service_account = "run@p.iam.gserviceaccount.com"
  trigger         = { bucket = "b", prefixes = ["readmission/inbox/", "sepsis/inbox/"] }
  memory_gib      = 1
  max_instances   = 20
  alerts          = { rejected = { pattern = ": rejected, [a-z-]+: ", title = "an update was rejected", action = "Look." } }
  alert_emails    = ["ops@example.org"]
}

run "the_package_is_named_by_its_hash_and_kept_in_private" {
  command = plan
  assert {
    condition     = google_storage_bucket_object.package.name == "main.tf-${filesha256("main.tf")}.zip" && google_storage_bucket_object.package.bucket == "p-fedbucket-code"
    error_message = "Expected the package's hash in its name."
  }
  assert {
    condition     = alltrue([for each in google_cloudfunctions2_function.this : each.build_config[0].source[0].storage_source[0].object == google_storage_bucket_object.package.name])
    error_message = "Expected both functions from this package."
  }
}

run "two_functions_of_one_zip_as_the_same_identity" {
  command = plan
  assert {
    condition     = { for each in google_cloudfunctions2_function.this : each.name => each.build_config[0].entry_point } == { fedbucket-on-object = "on_object", fedbucket-on-timer = "on_timer" }
    error_message = "Expected the two entry points."
  }
  assert {
    condition     = alltrue([for each in google_cloudfunctions2_function.this : each.service_config[0].service_account_email == "run@p.iam.gserviceaccount.com" && each.build_config[0].runtime == "python314"])
    error_message = "Expected the identity that was given, and Python 3.14."
  }
  assert {
    condition     = alltrue([for each in google_cloudfunctions2_function.this : each.service_config[0].environment_variables == tomap({ FEDBUCKET_PARENT = "bucket = \"gs://b\"", FEDBUCKET_ALERTS = "true" })])
    error_message = "Expected the settings in one variable, and whether anybody is told of failures."
  }
}

run "the_functions_know_that_nobody_is_told_of_failures" {
  command = plan
  variables {
    alert_emails = []
  }
  assert {
    condition     = output.environment.FEDBUCKET_ALERTS == "false"
    error_message = "Expected that alerts without an address count as none."
  }
}

run "secrets_reach_the_functions_and_nobody_else" {
  command = plan
  variables {
    secrets = { FEDBUCKET_KEY = "fedbucket-key" }
  }
  assert {
    condition     = alltrue([for each in google_cloudfunctions2_function.this : one(each.service_config[0].secret_environment_variables).key == "FEDBUCKET_KEY" && one(each.service_config[0].secret_environment_variables).secret == "fedbucket-key"])
    error_message = "Expected the variable to come out of Secret Manager."
  }
  assert {
    condition     = google_secret_manager_secret_iam_member.this["FEDBUCKET_KEY"].secret_id == "fedbucket-key" && google_secret_manager_secret_iam_member.this["FEDBUCKET_KEY"].role == "roles/secretmanager.secretAccessor" && google_secret_manager_secret_iam_member.this["FEDBUCKET_KEY"].member == "serviceAccount:${var.service_account}"
    error_message = "Expected the functions' identity to read this one secret."
  }
}

run "the_build_gets_its_environment" {
  command = plan
  variables {
    build_environment = { PIP_EXTRA_INDEX_URL = "https://packages.example" }
  }
  assert {
    condition     = alltrue([for each in google_cloudfunctions2_function.this : each.build_config[0].environment_variables == tomap({ GOOGLE_PYTHON_PACKAGE_MANAGER = "pip", PIP_EXTRA_INDEX_URL = "https://packages.example" })])
    error_message = "Expected both builds to see it, and to install with pip."
  }
}

run "neither_function_can_be_called_from_outside" {
  command = plan
  assert {
    condition     = alltrue([for each in google_cloudfunctions2_function.this : each.service_config[0].ingress_settings == "ALLOW_INTERNAL_ONLY"])
    error_message = "Expected internal ingress only."
  }
  assert {
    condition = { for name, each in google_cloud_run_service_iam_member.invoker : name => [each.service, each.role, each.member] } == {
      on_object = ["fedbucket-on-object", "roles/run.invoker", "serviceAccount:trigger@p.iam.gserviceaccount.com"]
      on_timer  = ["fedbucket-on-timer", "roles/run.invoker", "serviceAccount:timer@p.iam.gserviceaccount.com"]
    }
    error_message = "Expected each function to be called by its own trigger, and by nobody else."
  }
}

run "new_objects_are_told_of_by_the_prefix_of_their_keys" {
  command = plan
  assert {
    condition     = { for name, each in google_storage_notification.this : name => [each.bucket, each.object_name_prefix, each.topic] } == { for prefix in ["readmission/inbox/", "sepsis/inbox/"] : prefix => ["b", prefix, "projects/p/topics/fedbucket-objects"] }
    error_message = "Expected a notification for each prefix, and no other object to wake anybody."
  }
  assert {
    condition     = alltrue([for each in google_storage_notification.this : join(" ", each.event_types) == "OBJECT_FINALIZE" && each.payload_format == "JSON_API_V1"])
    error_message = "Expected finalized objects only, as protocol/triggers/events.py reads them."
  }
  assert {
    condition = { for name, each in google_pubsub_topic_iam_member.publisher : name => [each.topic, each.role, each.member] } == {
      objects      = ["fedbucket-objects", "roles/pubsub.publisher", "serviceAccount:service-7@gs-project-accounts.iam.gserviceaccount.com"]
      objects-dead = ["fedbucket-objects-dead", "roles/pubsub.publisher", "serviceAccount:service-7@gcp-sa-pubsub.iam.gserviceaccount.com"]
    }
    error_message = "Expected Google's storage to tell of objects, and Pub/Sub of what it gives up."
  }
}

run "more_prefixes_than_google_takes_are_one_notification_of_everything" {
  command = plan
  variables {
    trigger = { bucket = "b", prefixes = [for number in range(11) : "federation-${number}/inbox/"] }
  }
  assert {
    condition     = keys(google_storage_notification.this) == [""] && google_storage_notification.this[""].object_name_prefix == null
    error_message = "Expected one notification without a prefix, as a bucket takes ten of a kind."
  }
}

run "an_event_comes_after_its_call_has_ended_and_is_kept_when_it_is_given_up" {
  command = plan
  assert {
    condition     = google_pubsub_subscription.objects[0].topic == "projects/p/topics/fedbucket-objects" && google_pubsub_subscription.objects[0].ack_deadline_seconds == 600 && google_cloudfunctions2_function.this["on_object"].service_config[0].timeout_seconds < 600
    error_message = "Expected Pub/Sub to wait for longer than a call may last."
  }
  assert {
    condition     = google_pubsub_subscription.objects[0].push_config[0].push_endpoint == google_cloudfunctions2_function.this["on_object"].service_config[0].uri && google_pubsub_subscription.objects[0].push_config[0].oidc_token[0].service_account_email == "trigger@p.iam.gserviceaccount.com" && google_pubsub_subscription.objects[0].push_config[0].oidc_token[0].audience == google_cloudfunctions2_function.this["on_object"].service_config[0].uri
    error_message = "Expected on_object to be called by the trigger's identity."
  }
  assert {
    condition     = google_pubsub_subscription.objects[0].dead_letter_policy[0].dead_letter_topic == "projects/p/topics/fedbucket-objects-dead" && google_pubsub_subscription.objects[0].dead_letter_policy[0].max_delivery_attempts == 100
    error_message = "Expected dead letters; gcp_function/client/main.py lets the timer go on after half as many deliveries."
  }
  assert {
    condition     = google_pubsub_subscription.objects[0].retry_policy[0].minimum_backoff == "10s" && google_pubsub_subscription.objects[0].retry_policy[0].maximum_backoff == "270s"
    error_message = "Expected a paused training to go on within half of the time after which the timer takes it for dead."
  }
  assert {
    condition     = google_pubsub_subscription.dead[0].topic == "projects/p/topics/fedbucket-objects-dead" && alltrue([for each in [google_pubsub_subscription.objects[0], google_pubsub_subscription.dead[0]] : each.message_retention_duration == "604800s" && each.expiration_policy[0].ttl == ""])
    error_message = "Expected events and dead letters to be kept for seven days, and the subscriptions for ever."
  }
  assert {
    condition     = google_pubsub_subscription_iam_member.dead_letters[0].subscription == "fedbucket-objects" && google_pubsub_subscription_iam_member.dead_letters[0].role == "roles/pubsub.subscriber" && google_pubsub_subscription_iam_member.dead_letters[0].member == "serviceAccount:service-7@gcp-sa-pubsub.iam.gserviceaccount.com"
    error_message = "Expected Pub/Sub to take out what it gives up."
  }
  assert {
    condition     = google_service_account_iam_member.token[0].service_account_id == "projects/p/serviceAccounts/trigger@project-x.iam.gserviceaccount.com" && google_service_account_iam_member.token[0].member == "serviceAccount:service-7@gcp-sa-pubsub.iam.gserviceaccount.com"
    error_message = "Expected Pub/Sub to call as the trigger, also in an old project."
  }
}

run "what_was_just_granted_is_waited_for" {
  command = plan
  assert {
    condition     = time_sleep.services.create_duration == "60s" && time_sleep.rights.create_duration == "120s"
    error_message = "Expected a wait for services, and one for rights."
  }
}

run "old_images_and_packages_go_by_themselves" {
  command = plan
  assert {
    condition     = { for each in google_artifact_registry_repository.images.cleanup_policies : each.action => one(concat([for old in each.condition : old.older_than], [for newest in each.most_recent_versions : tostring(newest.keep_count)])) } == { DELETE = "2592000s", KEEP = "3" }
    error_message = "Expected images to go after 30 days, but for the last three."
  }
  assert {
    condition     = module.code.old_version_days == 30
    error_message = "Expected old packages to go after 30 days."
  }
}

run "the_timer_calls_with_its_own_token_and_has_its_own_time" {
  command = plan
  assert {
    condition     = google_cloud_scheduler_job.timer.schedule == "*/10 * * * *" && google_cloud_scheduler_job.timer.http_target[0].http_method == "POST"
    error_message = "Expected a call every ten minutes."
  }
  assert {
    condition     = google_cloud_scheduler_job.timer.attempt_deadline == "1800s" && google_cloudfunctions2_function.this["on_timer"].service_config[0].timeout_seconds == 1800 && output.timer_limit_seconds == 1800
    error_message = "Expected the scheduler to wait for as long as the function may run: half an hour, which is all that it can."
  }
  assert {
    condition     = google_cloud_scheduler_job.timer.http_target[0].oidc_token[0].service_account_email == "timer@p.iam.gserviceaccount.com"
    error_message = "Expected the timer's own identity."
  }
}

run "a_call_has_an_instance_to_itself" {
  command = plan
  assert {
    condition     = alltrue([for each in google_cloudfunctions2_function.this : each.service_config[0].max_instance_request_concurrency == 1 && each.service_config[0].available_memory == "1Gi" && each.service_config[0].available_cpu == "1"])
    error_message = "Expected one call at a time, and the limits that were set."
  }
  assert {
    condition     = google_cloudfunctions2_function.this["on_object"].service_config[0].max_instance_count == 20 && google_cloudfunctions2_function.this["on_timer"].service_config[0].max_instance_count == 1
    error_message = "Expected 20 instances for objects, one for the timer."
  }
  assert {
    condition     = google_cloudfunctions2_function.this["on_object"].service_config[0].timeout_seconds == 540
    error_message = "Expected the time limit that was set."
  }
}

run "a_new_project_bears_as_many_instances_as_it_says" {
  command = plan
  variables {
    memory_gib = 16
  }
  assert {
    condition     = output.quota_instances == 1
    error_message = "Expected 40 GiB to bear one instance for objects, and the timer's."
  }
}

run "much_memory_comes_with_cpus" {
  command = plan
  variables {
    memory_gib = 16
  }
  assert {
    condition     = output.cpu == 4
    error_message = "Expected a vCPU for each 4 GiB."
  }
}

run "nothing_on_the_project_but_what_google_offers_nowhere_narrower" {
  command = plan
  assert {
    condition = { for name, each in google_project_iam_member.this : name => "${each.role} ${each.member}" } == {
      build_log    = "roles/logging.logWriter serviceAccount:build@p.iam.gserviceaccount.com"
      build_source = "roles/storage.objectViewer serviceAccount:build@p.iam.gserviceaccount.com"
    }
    error_message = "Expected these two and no other; nothing for the identity that the functions run as."
  }
  assert {
    condition     = google_project_iam_member.this["build_source"].condition[0].expression == "resource.name == \"projects/_/buckets/gcf-v2-sources-7-europe-west1\" || resource.name.startsWith(\"projects/_/buckets/gcf-v2-sources-7-europe-west1/objects/\")"
    error_message = "Expected builds to be held to the bucket of their source."
  }
  assert {
    condition     = google_storage_bucket_iam_member.build.bucket == "p-fedbucket-code" && google_storage_bucket_iam_member.build.role == "roles/storage.objectViewer"
    error_message = "Expected builds to read the package."
  }
  assert {
    condition     = google_artifact_registry_repository_iam_member.build.role == "roles/artifactregistry.writer" && google_artifact_registry_repository_iam_member.build.member == "serviceAccount:build@p.iam.gserviceaccount.com"
    error_message = "Expected builds to write images, to this repository."
  }
}

run "what_the_log_says_is_told_once_a_day_for_each_message" {
  command = plan
  assert {
    condition     = one(google_monitoring_alert_policy.said["rejected"].conditions).condition_matched_log[0].filter == "resource.type=\"cloud_run_revision\" AND resource.labels.service_name=(\"fedbucket-on-object\" OR \"fedbucket-on-timer\") AND (textPayload=~\": rejected, [a-z-]+: \" OR jsonPayload.message=~\": rejected, [a-z-]+: \")"
    error_message = "Expected the pattern in the log of these functions, plain or structured, and no metric that is unknown at first."
  }
  assert {
    condition     = one(google_monitoring_alert_policy.said["rejected"].conditions).condition_matched_log[0].label_extractors == tomap({ message = "EXTRACT(jsonPayload.message)" }) && google_monitoring_alert_policy.said["rejected"].documentation[0].content == "Look."
    error_message = "Expected each message to be told of by itself, with what to do."
  }
  assert {
    condition     = alltrue([for each in google_monitoring_alert_policy.said : each.alert_strategy[0].notification_rate_limit[0].period == "86400s"])
    error_message = "Expected a limit, without which Google refuses an alert on the log."
  }
  assert {
    condition     = google_monitoring_notification_channel.email["ops@example.org"].labels.email_address == "ops@example.org" && alltrue([for each in concat(values(google_monitoring_alert_policy.said), google_monitoring_alert_policy.given_up) : length(each.notification_channels) == 1])
    error_message = "Expected all alerts to be told."
  }
}

run "failures_and_events_given_up_are_told_of_and_pauses_are_not" {
  command = plan
  assert {
    condition     = endswith(one(google_monitoring_alert_policy.said["failing"].conditions).condition_matched_log[0].filter, " AND ((jsonPayload.outcome=\"failed\" AND (jsonPayload.attempt>=4 OR jsonPayload.step=\"sweep\")) OR textPayload=~\"Memory limit of .* exceeded\" OR httpRequest.status=504)")
    error_message = "Expected an alert on outcomes in the log, and on calls that Google ended, which say nothing; not on 503: a pause is no failure."
  }
  assert {
    condition     = strcontains(one(google_monitoring_alert_policy.given_up[0].conditions).condition_threshold[0].filter, "subscription/dead_letter_message_count\" AND resource.labels.subscription_id=\"fedbucket-objects\"") && google_monitoring_alert_policy.given_up[0].alert_strategy[0].auto_close == "1800s"
    error_message = "Expected an alert on each dead letter."
  }
}

run "where_a_job_does_their_work_its_outcomes_are_told_and_the_timer_rests" {
  command = plan
  variables {
    job = "fedbucket-client-job"
  }
  assert {
    condition     = alltrue([for each in google_monitoring_alert_policy.said : startswith(one(each.conditions).condition_matched_log[0].filter, "resource.type=\"cloud_run_job\" AND resource.labels.job_name=\"fedbucket-client-job\" AND ")])
    error_message = "Expected the log of the job, and no count of its tasks."
  }
  assert {
    condition     = google_cloud_scheduler_job.timer.paused
    error_message = "Expected a timer that rests."
  }
}

run "no_alerts_means_none" {
  command = plan
  variables {
    alerts = null
  }
  assert {
    condition     = length(google_monitoring_alert_policy.said) == 0 && length(google_monitoring_alert_policy.given_up) == 0 && length(google_monitoring_notification_channel.email) == 0
    error_message = "Expected nothing that costs anything."
  }
}

run "without_a_bucket_there_is_only_the_timer" {
  command = plan
  variables {
    trigger = null
  }
  assert {
    condition     = keys(google_cloudfunctions2_function.this) == ["on_timer"] && keys(google_cloud_run_service_iam_member.invoker) == ["on_timer"] && output.watched == null
    error_message = "Expected no function for objects, and nobody to call it."
  }
  assert {
    condition     = length(google_pubsub_topic.this) == 0 && length(google_storage_notification.this) == 0 && length(google_pubsub_topic_iam_member.publisher) == 0 && length(google_monitoring_alert_policy.given_up) == 0
    error_message = "Expected nothing that only events need."
  }
}

run "what_it_uses_is_turned_on_and_never_off" {
  command = plan
  assert {
    condition     = contains(keys(google_project_service.this), "pubsub") && alltrue([for each in google_project_service.this : !each.disable_on_destroy])
    error_message = "Expected services to stay on."
  }
}

run "a_long_name_is_refused" {
  command = plan
  variables {
    name = "a-name-longer-than-twenty"
  }
  expect_failures = [var.name]
}

run "a_schedule_with_seconds_is_refused" {
  command = plan
  variables {
    schedule = "0 */10 * * * *"
  }
  expect_failures = [var.schedule]
}

run "memory_in_between_is_refused" {
  command = plan
  variables {
    memory_gib = 3
  }
  expect_failures = [var.memory_gib]
}

run "three_cpus_are_refused" {
  command = plan
  variables {
    cpu = 3
  }
  expect_failures = [var.cpu]
}

run "more_memory_than_a_cpu_takes_is_refused" {
  command = plan
  variables {
    memory_gib = 8
    cpu        = 1
  }
  expect_failures = [var.cpu]
}

run "four_cpus_on_one_gib_are_refused" {
  command = plan
  variables {
    cpu = 4
  }
  expect_failures = [var.cpu]
}

run "four_cpus_on_two_gib_are_as_many" {
  command = plan
  variables {
    memory_gib = 2
    cpu        = 4
  }
  assert {
    condition     = output.cpu == 4
    error_message = "Expected the vCPUs that were asked for."
  }
}

run "more_time_than_an_event_gives_is_refused" {
  command = plan
  variables {
    time_limit_seconds = 900
  }
  expect_failures = [var.time_limit_seconds]
}

run "no_instances_are_refused" {
  command = plan
  variables {
    max_instances = 0
  }
  expect_failures = [var.max_instances]
}

run "an_address_without_an_at_is_refused" {
  command = plan
  variables {
    alert_emails = ["ops"]
  }
  expect_failures = [var.alert_emails]
}

run "a_package_that_is_not_there_is_refused" {
  command = plan
  variables {
    package = "no-such.zip"
  }
  expect_failures = [var.package]
}

run "an_alert_can_match_a_structured_event" {
  command = plan
  variables {
    alerts = { waiting = { event = "approval_waiting", title = "a study waits for approval", action = "Review it." } }
  }
  assert {
    condition     = endswith(one(google_monitoring_alert_policy.said["waiting"].conditions).condition_matched_log[0].filter, " AND jsonPayload.event_type=\"approval_waiting\"")
    error_message = "Expected a filter on the event's type."
  }
}

run "a_timer_that_has_stopped_or_never_ran_raises_an_alert" {
  command = plan
  assert {
    condition     = one(google_monitoring_alert_policy.timer_stopped[0].conditions).condition_prometheus_query_language[0].query == "absent(sum(increase(run_googleapis_com:request_count{monitored_resource=\"cloud_run_revision\",service_name=\"${google_cloudfunctions2_function.this["on_timer"].name}\",response_code_class!=\"4xx\"}[2h])) > 0)"
    error_message = "Expected an alert on two hours without a call of the timer's function."
  }
}

run "a_timer_that_runs_less_than_hourly_may_be_silent_for_a_day" {
  command = plan
  variables {
    schedule = "0 */6 * * *"
  }
  assert {
    condition     = strcontains(one(google_monitoring_alert_policy.timer_stopped[0].conditions).condition_prometheus_query_language[0].query, "[24h]")
    error_message = "Expected a window of a day."
  }
}

run "with_a_job_the_alert_watches_its_executions_and_not_the_paused_timer" {
  command = plan
  variables {
    job = "fedbucket-client-job"
  }
  assert {
    condition     = strcontains(one(google_monitoring_alert_policy.timer_stopped[0].conditions).condition_prometheus_query_language[0].query, "job_name=\"fedbucket-client-job\"}[24h]")
    error_message = "Expected the job's executions of a day."
  }
}

run "without_alerts_the_timer_has_none" {
  command = plan
  variables {
    alerts = null
  }
  assert {
    condition     = length(google_monitoring_alert_policy.timer_stopped) == 0
    error_message = "Expected no alert."
  }
}

run "key_network_and_timer_region_reach_their_resources" {
  command = plan
  variables {
    kms_key       = "projects/p/locations/europe-north1/keyRings/r/cryptoKeys/k"
    region        = "europe-north1"
    timer_region  = "europe-west3"
    vpc_connector = "projects/p/locations/europe-north1/connectors/c"
    trigger       = { bucket = "b" }
  }
  assert {
    condition     = alltrue([for each in google_cloudfunctions2_function.this : each.kms_key_name == var.kms_key]) && google_artifact_registry_repository.images.kms_key_name == var.kms_key
    error_message = "Expected the key on the functions and their images."
  }
  assert {
    condition     = [for each in google_pubsub_topic.this : each.kms_key_name] == [var.kms_key, var.kms_key]
    error_message = "Expected the key on both topics."
  }
  assert {
    condition     = alltrue([for each in google_cloudfunctions2_function.this : each.service_config[0].vpc_connector == var.vpc_connector && each.service_config[0].vpc_connector_egress_settings == "ALL_TRAFFIC"])
    error_message = "Expected all traffic to use the connector."
  }
  assert {
    condition     = google_cloud_scheduler_job.timer.region == "europe-west3" && google_cloudfunctions2_function.this["on_timer"].location == "europe-north1"
    error_message = "Expected only the timer to move."
  }
}

run "a_second_repository_takes_the_builds" {
  command = plan
  variables {
    kms_key        = "projects/p/locations/europe-west1/keyRings/r/cryptoKeys/k"
    kms_repository = "second"
  }
  override_resource {
    target          = google_artifact_registry_repository.encrypted[0]
    override_during = plan
    values          = { id = "repositories/second", name = "second" }
  }
  assert {
    condition     = google_cloudfunctions2_function.this["on_timer"].build_config[0].docker_repository == "repositories/second" && output.kms_key == var.kms_key
    error_message = "Expected builds in the repository with the key."
  }
  assert {
    condition     = google_artifact_registry_repository_iam_member.build_encrypted[0].repository == "second" && google_artifact_registry_repository.images.repository_id == "fedbucket"
    error_message = "Expected access to the second repository, and the first to stay."
  }
}

run "with_a_key_the_build_reads_the_bucket_with_its_hash" {
  command = plan
  variables {
    kms_key = "projects/p/locations/europe-west1/keyRings/r/cryptoKeys/k"
  }
  assert {
    condition     = endswith(google_project_iam_member.this["build_source"].condition[0].expression, " || resource.name.startsWith(\"projects/_/buckets/gcf-v2-sources-7-europe-west1-\")")
    error_message = "Expected this region's source buckets."
  }
}
