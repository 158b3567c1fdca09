# Alerts for operators: matching log lines (var.alerts), a handler that keeps failing, and dead-lettered events.

locals {
  alerting = var.alerts != null
  # Each rule is billed, by its frequency, so one rule searches for everything and labels what it found. Log lines
  # arrive minutes late, so the query filters by ingestion time, with one minute of overlap: a duplicate mail is better
  # than none. Log alerts accept ago() only with a literal, not with an expression.
  window_start          = "ago(16m)"
  is_newly_ingested     = "ingestion_time() > ${local.window_start}"
  is_this_app           = "AppRoleName == '${var.name}'"
  poison_queue_alert    = { title = "an event was dead-lettered", action = "It is in the queue ${local.queue}-poison of ${local.host_account}. Fix the error in on_object; the timer then catches up." }
  failing_handler_alert = { title = "a handler keeps failing", action = "More than three failed calls in an hour: single failures are retried, and a pause does not count. The error is in AppExceptions." }
  failed_job_alert      = { title = local.failing_handler_alert.title, action = "An execution of the job failed; a pause does not count. The error is in ContainerAppConsoleLogs. The schedule tries again." }
  # The log table to search, and the condition that marks a failure. A job logs like the functions. Its logged outcomes
  # are used instead of its execution status, because Azure counts a paused execution as a failure.
  log_search = var.job != null ? {
    lines  = ["(ContainerAppConsoleLogs | where ContainerGroupName startswith '${var.job}-' and ${local.is_newly_ingested} | extend Message = Log)"]
    faults = { "Message contains '\"outcome\": \"failed\"'" = local.failed_job_alert }
    } : {
    lines = [
      "(AppTraces | where ${local.is_this_app} and ${local.is_newly_ingested})",
      "(AppExceptions | where ${local.is_this_app} and ${local.is_newly_ingested} | extend Message = strcat(OuterMessage, ' ', InnermostMessage))",
      join(" ", [
        "(AppRequests | where ${local.is_this_app} and Success == false | extend Came = ingestion_time()",
        "| summarize Failures = count(), Came = max(Came), TimeGenerated = max(TimeGenerated)",
        "| where Failures > 3 and Came > ${local.window_start} | extend Message = 'failures')",
      ]),
    ]
    faults = { "Message == 'failures'" = local.failing_handler_alert, "Message has 'MaxDequeueCount'" = local.poison_queue_alert }
  }
  all_alerts = concat(values(coalesce(var.alerts, {})), values(local.log_search.faults))
  query = join("\n", concat(
    ["union isfuzzy=true ${join(",\n  ", local.log_search.lines)}", "| extend Alert = case("],
    [for alert in coalesce(var.alerts, {}) : alert.event != null ?
      "    Message contains '\"event_type\": \"${alert.event}\"', '${alert.title}'," : "    Message matches regex @'${alert.pattern}', '${alert.title}',"
    ],
    [for condition, alert in local.log_search.faults : "    ${condition}, '${alert.title}',"],
    ["    '')", "| where Alert != ''"],
  ))
}

resource "azurerm_log_analytics_workspace" "this" {
  name                         = var.name
  resource_group_name          = var.resource_group_name
  location                     = var.location
  sku                          = "PerGB2018"
  retention_in_days            = 90
  local_authentication_enabled = false
  tags                         = var.tags
}

resource "azurerm_application_insights" "this" {
  name                          = var.name
  resource_group_name           = var.resource_group_name
  location                      = var.location
  application_type              = "web"
  workspace_id                  = azurerm_log_analytics_workspace.this.id
  sampling_percentage           = 100 # sampling could drop a rejection
  local_authentication_disabled = true
  tags                          = var.tags
}

resource "azurerm_monitor_action_group" "this" {
  count               = local.alerting ? 1 : 0
  name                = var.name
  resource_group_name = var.resource_group_name
  short_name          = "fedbucket"
  tags                = var.tags
  dynamic "email_receiver" {
    for_each = var.alert_emails
    content {
      name                    = email_receiver.key
      email_address           = email_receiver.key
      use_common_alert_schema = true
    }
  }
}

resource "azurerm_monitor_scheduled_query_rules_alert_v2" "this" {
  count                 = local.alerting ? 1 : 0
  name                  = var.name
  resource_group_name   = var.resource_group_name
  location              = var.location
  display_name          = "${var.name}: needs attention"
  description           = join("\n", [for alert in local.all_alerts : "${alert.title}: ${alert.action}"])
  scopes                = [azurerm_log_analytics_workspace.this.id]
  severity              = 2
  evaluation_frequency  = "PT15M"
  window_duration       = "PT1H" # by event time: covers an hour of failures, and late lines
  skip_query_validation = true   # the tables do not exist before the first log line
  tags                  = var.tags

  # Stateful: each kind of alert notifies when it fires and when it resolves, not at every evaluation.
  auto_mitigation_enabled = true

  criteria {
    query                   = local.query
    time_aggregation_method = "Count"
    operator                = "GreaterThan"
    threshold               = 0
    dimension {
      name     = "Alert"
      operator = "Include"
      values   = ["*"]
    }
  }
  action {
    action_groups = [azurerm_monitor_action_group.this[0].id]
  }
}

resource "azurerm_monitor_metric_alert" "dead_letters" {
  count               = local.alerting && var.watch != null ? 1 : 0
  name                = "${var.name}-dead-letters"
  resource_group_name = var.resource_group_name
  scopes              = [local.topic.id]
  description         = "An event could not be put into the queue ${local.queue} of ${local.host_account} for a day; it is in the container dead-letters of ${local.dead_letter_account}. The timer catches up."
  severity            = 2
  tags                = var.tags

  criteria {
    metric_namespace       = "Microsoft.EventGrid/systemTopics"
    metric_name            = "DeadLetteredCount"
    aggregation            = "Total"
    operator               = "GreaterThan"
    threshold              = 0
    skip_metric_validation = true
  }
  action {
    action_group_id = azurerm_monitor_action_group.this[0].id
  }
}

# Only the timer finds studies and notices deadlines, and timers of Flex Consumption are reported to stop after a
# deployment. This is a rule of its own, because it needs a longer window than the one above.
locals {
  is_hourly = var.job == null && join(" ", slice(split(" ", var.schedule), 2, 6)) == "* * * *"
  timer_runs = (var.job != null ?
    "ContainerAppConsoleLogs | where ContainerGroupName startswith '${var.job}-'" :
    "AppRequests | where ${local.is_this_app} and Name endswith 'on_timer'"
  )
  timer_remedy = var.job != null ? "Check the executions of the job ${var.job}-timer" : "Restart the function app ${var.name}"
}

resource "azurerm_monitor_scheduled_query_rules_alert_v2" "timer_stopped" {
  count                   = local.alerting ? 1 : 0
  name                    = "${var.name}-timer"
  resource_group_name     = var.resource_group_name
  location                = var.location
  display_name            = "${var.name}: the timer has stopped"
  description             = "The timer has not run for ${local.is_hourly ? "two hours" : "two days"}, so no new study or deadline is noticed. ${local.timer_remedy}, and run `fedbucket doctor`. Directly after the first deployment, this alert resolves by itself."
  scopes                  = [azurerm_log_analytics_workspace.this.id]
  severity                = 2
  evaluation_frequency    = "PT1H"
  window_duration         = local.is_hourly ? "PT2H" : "P2D"
  skip_query_validation   = true
  auto_mitigation_enabled = true
  tags                    = var.tags

  criteria {
    query                   = local.timer_runs
    time_aggregation_method = "Count"
    operator                = "LessThan"
    threshold               = 1
  }
  action {
    action_groups = [azurerm_monitor_action_group.this[0].id]
  }
  depends_on = [terraform_data.published]
}
