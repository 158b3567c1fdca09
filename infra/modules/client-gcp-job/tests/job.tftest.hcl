mock_provider "google" {
  override_during = plan
  mock_resource "google_service_account" {
    defaults = { email = "waker@p.iam.gserviceaccount.com", member = "serviceAccount:waker@p.iam.gserviceaccount.com" }
  }
}

variables {
  project_id      = "p"
  region          = "europe-west1"
  name            = "fedbucket-client-job"
  image           = "europe-west1-docker.pkg.dev/p/fedbucket/client"
  service_account = "run@p.iam.gserviceaccount.com"
  settings        = "id = \"hospital-a\""
}

run "it_trains_as_the_client_and_goes_on_after_a_pause" {
  command = plan
  assert {
    condition     = google_cloud_run_v2_job.this.template[0].template[0].service_account == "run@p.iam.gserviceaccount.com" && { for each in google_cloud_run_v2_job.this.template[0].template[0].containers[0].env : each.name => each.value } == { FEDBUCKET_CLIENT = var.settings, FEDBUCKET_POLL_SECONDS = "1800" }
    error_message = "Expected the client's own identity and settings."
  }
  assert {
    condition     = google_cloud_run_v2_job.this.template[0].template[0].max_retries == 10 && google_cloud_run_v2_job.this.template[0].template[0].timeout == "43200s"
    error_message = "Expected as many retries as there are, for each goes on with what was saved."
  }
}

run "the_schedule_may_start_this_job_and_nothing_else" {
  command = plan
  assert {
    condition     = google_cloud_run_v2_job_iam_member.waker.role == "roles/run.invoker" && google_cloud_run_v2_job_iam_member.waker.name == "fedbucket-client-job" && google_cloud_run_v2_job_iam_member.waker.member == "serviceAccount:waker@p.iam.gserviceaccount.com"
    error_message = "Expected the waker to have one right, on this job."
  }
  assert {
    condition     = google_cloud_scheduler_job.waker.http_target[0].uri == "https://run.googleapis.com/v2/projects/p/locations/europe-west1/jobs/fedbucket-client-job:run" && google_cloud_scheduler_job.waker.http_target[0].oauth_token[0].service_account_email == "waker@p.iam.gserviceaccount.com"
    error_message = "Expected a call that starts the job, by the waker."
  }
}

run "a_gpu_is_an_l4" {
  command = plan
  variables {
    gpu = true
  }
  assert {
    condition     = google_cloud_run_v2_job.this.template[0].template[0].node_selector[0].accelerator == "nvidia-l4" && google_cloud_run_v2_job.this.template[0].template[0].containers[0].resources[0].limits["nvidia.com/gpu"] == "1"
    error_message = "Expected one L4."
  }
}

run "a_secret_is_no_part_of_the_job" {
  command = plan
  variables {
    secrets = { FEDBUCKET_KEY = "fedbucket-key" }
  }
  assert {
    condition     = [for each in google_cloud_run_v2_job.this.template[0].template[0].containers[0].env : each.value_source[0].secret_key_ref[0].secret if each.name == "FEDBUCKET_KEY"] == ["fedbucket-key"]
    error_message = "Expected the variable to come out of Secret Manager."
  }
}

run "a_gpu_for_more_than_twelve_hours_is_refused" {
  command = plan
  variables {
    gpu   = true
    hours = 13
  }
  expect_failures = [var.hours]
}

run "a_try_of_more_than_a_week_is_refused" {
  command = plan
  variables {
    hours = 200
  }
  expect_failures = [var.hours]
}

run "key_network_and_timer_region_reach_the_job" {
  command = plan
  variables {
    kms_key       = "projects/p/locations/europe-north1/keyRings/r/cryptoKeys/k"
    region        = "europe-north1"
    timer_region  = "europe-west3"
    vpc_connector = "projects/p/locations/europe-north1/connectors/c"
  }
  assert {
    condition     = google_cloud_run_v2_job.this.template[0].template[0].encryption_key == var.kms_key && google_cloud_run_v2_job.this.template[0].template[0].vpc_access[0].connector == var.vpc_connector
    error_message = "Expected the key and the connector."
  }
  assert {
    condition     = google_cloud_scheduler_job.waker.region == "europe-west3" && strcontains(google_cloud_scheduler_job.waker.http_target[0].uri, "/europe-north1/")
    error_message = "Expected only the timer to move."
  }
}

run "polling_ends_before_the_time_limit" {
  command = plan
  variables {
    schedule = "0 */6 * * *"
    hours    = 2
  }
  assert {
    condition     = local.interval_minutes == 360 && local.poll_seconds == 7140
    error_message = "Expected polling to end a minute before the limit."
  }
}

run "there_is_no_disk_by_default" {
  command = plan
  assert {
    condition     = length(google_cloud_run_v2_job.this.template[0].template[0].volumes) == 0 && !contains([for each in google_cloud_run_v2_job.this.template[0].template[0].containers[0].env : each.name], "FEDBUCKET_SCRATCH")
    error_message = "Expected neither a volume nor its variable."
  }
}

run "the_scratch_folder_is_on_a_disk" {
  command = plan
  variables {
    scratch_gib = 10
  }
  assert {
    condition     = google_cloud_run_v2_job.this.template[0].template[0].volumes[0].empty_dir[0] == { medium = "DISK", size_limit = "10Gi" }
    error_message = "Expected a disk: the default medium is memory."
  }
  assert {
    condition     = one([for each in google_cloud_run_v2_job.this.template[0].template[0].containers[0].env : each.value if each.name == "FEDBUCKET_SCRATCH"]) == google_cloud_run_v2_job.this.template[0].template[0].containers[0].volume_mounts[0].mount_path
    error_message = "Expected the client to write where the disk is mounted."
  }
}

run "an_empty_disk_is_refused" {
  command = plan
  variables {
    scratch_gib = 0
  }
  expect_failures = [var.scratch_gib]
}

run "a_gpu_job_defaults_to_one_hour" {
  command = plan
  variables {
    gpu = true
  }
  assert {
    condition     = google_cloud_run_v2_job.this.template[0].template[0].timeout == "3600s" && !local.uses_preview
    error_message = "Expected no preview."
  }
}

run "a_longer_gpu_job_declares_the_preview" {
  command = plan
  variables {
    gpu   = true
    hours = 12
  }
  assert {
    condition     = google_cloud_run_v2_job.this.template[0].template[0].timeout == "43200s" && google_cloud_run_v2_job.this.launch_stage == "BETA"
    error_message = "Expected the given hours, as a preview."
  }
}
