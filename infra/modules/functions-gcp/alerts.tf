# Alerts for operators: matching log lines (var.alerts), a handler that keeps failing, and dead-lettered events.

locals {
  function_names = [for entry_point in local.entry_points : "${var.name}-${replace(entry_point, "_", "-")}"]
  emails         = var.alerts == null ? [] : var.alert_emails
  channels       = [for channel in google_monitoring_notification_channel.email : channel.name]

  # A job logs like the functions that it replaces. Its logged outcomes are used instead of its task status, because
  # Google counts a paused task as a failure.
  log_source_filter = var.job != null ? "resource.type=\"cloud_run_job\" AND resource.labels.job_name=\"${var.job}\"" : join(" AND ", [
    "resource.type=\"cloud_run_revision\"",
    "resource.labels.service_name=(${join(" OR ", [for function in local.function_names : "\"${function}\""])})",
  ])

  # A pause is not a failure. Single failures are retried, and need no alert.
  failing_handler_alert = {
    title  = "a handler keeps failing"
    action = "One event has failed four times, the timer's sweep has failed, or a call ran out of memory or time. The error is in the log of ${coalesce(var.job, join(" and ", local.function_names))}."
    # A call that Google kills logs nothing itself. A paused call returns 503.
    filter   = "((jsonPayload.outcome=\"failed\" AND (jsonPayload.attempt>=4 OR jsonPayload.step=\"sweep\")) OR textPayload=~\"Memory limit of .* exceeded\" OR httpRequest.status=504)"
    group_by = "step"
  }
  log_alerts = var.alerts == null ? {} : merge({ failing = local.failing_handler_alert }, { for name, alert in var.alerts : name => {
    title    = alert.title
    action   = alert.action
    filter   = alert.event != null ? "jsonPayload.event_type=${jsonencode(alert.event)}" : "(textPayload=~${jsonencode(alert.pattern)} OR jsonPayload.message=~${jsonencode(alert.pattern)})"
    group_by = "message"
  } })
}

resource "google_monitoring_notification_channel" "email" {
  for_each     = toset(local.emails)
  project      = var.project_id
  display_name = "${var.name}: ${each.key}"
  type         = "email"
  labels       = { email_address = each.key }
  depends_on   = [time_sleep.services]
}

# Alert on log lines, not on a log-based metric, which is unusable for up to ten minutes after its creation.
resource "google_monitoring_alert_policy" "said" {
  for_each              = local.log_alerts
  project               = var.project_id
  display_name          = "${var.name}: ${each.value.title}"
  combiner              = "OR"
  notification_channels = local.channels
  documentation {
    content = each.value.action
  }
  conditions {
    display_name = each.value.title
    condition_matched_log {
      filter           = "${local.log_source_filter} AND ${each.value.filter}"
      label_extractors = { (each.value.group_by) = "EXTRACT(jsonPayload.${each.value.group_by})" }
    }
  }
  alert_strategy {
    notification_rate_limit {
      period = "86400s" # at most one notification per day for each label value
    }
    auto_close = "1800s"
  }
  depends_on = [time_sleep.services]
}

resource "google_monitoring_alert_policy" "given_up" {
  count                 = var.trigger == null || var.alerts == null ? 0 : 1
  project               = var.project_id
  display_name          = "${var.name}: an event was dead-lettered"
  combiner              = "OR"
  notification_channels = local.channels
  documentation {
    content = "An event has failed a hundred times, and is kept for seven days in the subscription ${var.name}-objects-dead. Fix the error in ${var.name}-on-object; the timer then catches up."
  }
  conditions {
    display_name = "an event was dead-lettered"
    condition_threshold {
      filter = join(" AND ", [
        "resource.type=\"pubsub_subscription\"",
        "metric.type=\"pubsub.googleapis.com/subscription/dead_letter_message_count\"",
        "resource.labels.subscription_id=\"${var.name}-objects\"",
      ])
      comparison = "COMPARISON_GT"
      duration   = "0s"
      aggregations {
        alignment_period     = "300s"
        per_series_aligner   = "ALIGN_SUM"
        cross_series_reducer = "REDUCE_SUM"
      }
    }
  }
  alert_strategy {
    auto_close = "1800s" # close a quiet incident, so that the next one notifies again
  }
  depends_on = [time_sleep.services]
}

# Only the timer finds studies and notices deadlines. This is a PromQL condition, because a metric-absence condition
# does not fire for a timer that has never run. A call that Google refuses (4xx) has not run either.
locals {
  is_hourly     = var.job == null && join(" ", slice(split(" ", var.schedule), 1, 5)) == "* * * *"
  timer_silence = local.is_hourly ? "2h" : "24h"
  timer_runs = (var.job != null ?
    "run_googleapis_com:job_completed_execution_count{monitored_resource=\"cloud_run_job\",job_name=\"${var.job}\"}" :
    "run_googleapis_com:request_count{monitored_resource=\"cloud_run_revision\",service_name=\"${var.name}-on-timer\",response_code_class!=\"4xx\"}"
  )
}

resource "google_monitoring_alert_policy" "timer_stopped" {
  count                 = var.alerts == null ? 0 : 1
  project               = var.project_id
  display_name          = "${var.name}: the timer has stopped"
  combiner              = "OR"
  notification_channels = local.channels
  documentation {
    content = "${coalesce(var.job, "${var.name}-on-timer")} has not run for over ${local.timer_silence}, so no new study or deadline is noticed. Check its job in Cloud Scheduler, and run `fedbucket doctor`."
  }
  conditions {
    display_name = "the timer has stopped"
    condition_prometheus_query_language {
      query                     = "absent(sum(increase(${local.timer_runs}[${local.timer_silence}])) > 0)"
      duration                  = "3600s" # leaves a new deployment the time for its first run
      evaluation_interval       = "600s"
      disable_metric_validation = true # a new project has no such metric yet
    }
  }
  alert_strategy {
    auto_close = "1800s"
  }
  depends_on = [google_cloud_scheduler_job.timer]
}
