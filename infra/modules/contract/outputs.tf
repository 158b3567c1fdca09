output "folders" {
  description = "Prefixes by kind and by federation or consortium: `public`, `inbox` and the client's `updates` for permissions, and `checkpoints` for expiry."
  value       = { public = local.public, inbox = local.inbox, updates = local.updates, checkpoints = local.checkpoints }
}

output "gcs_create_conditions" {
  description = "IAM conditions for a role that creates objects, by kind (`inbox`, `updates`) and federation."
  value       = local.gcs_create
}

output "abac_conditions" {
  description = "ABAC conditions for one role assignment on a container that reads, lists and creates: `inbox` for the parent in a client's, `updates` for the client in the parent's."
  value       = local.abac
}

output "ledger_conditions" {
  description = "Conditions that limit a role to creating privacy ledger entries and their notes on shared noise: `gcs` for `bucket`, and `abac`, which leaves reading unrestricted."
  value = {
    gcs  = "resource.name.startsWith(\"${local.objects}ledger/\") && resource.name.endsWith(\".json\")"
    abac = "((${local.is_not_create}) OR (@Resource[${local.blobs}:path] StringLike 'ledger/*/??????.json') OR (@Resource[${local.blobs}:path] StringLike 'ledger/*.notes/*.shared-noise.json'))"
  }
}

output "actions" {
  description = "Data actions of the Azure roles: `read`, and `create`, which includes reading."
  value = {
    read   = ["${local.blobs}/read"]
    create = concat(["${local.blobs}/read", "${local.blobs}/add/action"], var.staged_blocks ? ["${local.blobs}/write"] : [])
  }
}

output "event_filters" {
  description = "Event Grid filters on the subject for the objects that trigger a function: `parent` in the parent's container, `client` in a client's."
  value = {
    parent = { begins_with = local.subject, ends_with = "", contains = ["/models/", "/updates/", "/receipts/"] }
    client = { begins_with = local.subject, ends_with = ".json", contains = ["/inbox/"] }
  }
}

output "log_patterns" {
  description = "Regular expressions (RE2) for log lines that raise an alert: `rejected` and `late` at the parent, `left_out`, `budget` and `refused` at a client."
  value = {
    rejected = ": rejected, [a-z-]+: "
    late     = ": round [0-9]+ is past its deadline"
    left_out = ": round [0-9]+ ended for [a-z0-9-]+: "
    budget   = "BudgetExceeded: "
    refused  = "ConsentRefused: "
  }
}

output "study_alerts" {
  description = "Alerts on the structured log events of studies, by recipient: `client` and `parent`. Empty without a consortium."
  value = {
    client = { for name, alert in {
      waiting = { event = "approval_waiting", title = "a study waits for approval", action = "Review it with `fedbucket approve`. Nothing is charged until it is approved." }
      ended   = { event = "study_closed", title = "a study has ended", action = "`fedbucket studies` shows the result and the remaining privacy budget." }
    } : name => alert if length(var.consortiums) > 0 }
    parent = { for name, alert in {
      ended = { event = "federation_ended", title = "a study has ended", action = "`fedbucket status` shows why, and `fedbucket report` the result." }
    } : name => alert if length(var.consortiums) > 0 }
  }
}

output "identities_toml" {
  description = "The `[[identity]]` tables for the functions' settings, as TOML; empty if there are none."
  value = join("\n", [for identity in var.identities : join("\n", concat(
    ["[[identity]]"],
    [for name, value in identity : "${name} = ${jsonencode(value)}" if value != null],
    [""],
  ))])
}
