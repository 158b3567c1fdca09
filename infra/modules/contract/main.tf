# The keys of protocol/keys/, as IAM conditions and event filters. tests/infra/test_contract.py checks that the two
# agree. This module uses no provider, so it can be applied anywhere.

locals {
  # A consortium has the folders of a federation. Each study is one level below them, so one grant covers all studies.
  names       = setunion(var.federations, var.consortiums)
  public      = { for name in local.names : name => "${name}/public/" }
  inbox       = { for name in local.names : name => "${name}/inbox/" }
  updates     = { for name in local.names : name => "${name}/updates/${var.client}/" if var.client != null }
  checkpoints = { for name in local.names : name => "${name}/checkpoints/" }

  # A round number is matched as any six characters, because neither cloud's conditions can match digits.
  tickets = [for name, folder in local.inbox : contains(var.consortiums, name) ? "${folder}*/??????*.json" : "${folder}??????*.json"]
  answers = flatten([for name, folder in local.updates : contains(var.consortiums, name) ?
    ["${folder}*/??????.safetensors", "${folder}*/*.*.json"] : ["${folder}??????.safetensors", "${folder}??????.*.json"]
  ])
  endings = { for name in local.names : name => concat(
    [".safetensors", ".withdrawn.json", ".unmask.json"],
    contains(var.consortiums, name) ? ["/study.decision.json", "/study.departure.json"] : [],
  ) }
}

# GCS: a role on a managed folder is limited to one prefix. The condition on the creating role also limits the kind of
# object.
locals {
  objects = "projects/_/buckets/${coalesce(var.bucket, "?")}/objects/"
  gcs_create = {
    inbox = { for name, folder in local.inbox : name =>
      "resource.name.startsWith(\"${local.objects}${folder}\") && resource.name.endsWith(\".json\")"
    }
    updates = { for name, folder in local.updates : name =>
      "resource.name.startsWith(\"${local.objects}${folder}\") && (${join(" || ", [for ending in local.endings[name] : "resource.name.endsWith(\"${ending}\")"])})"
    }
  }
}

# Azure allows one assignment per role, principal and container, so one condition covers all federations.
locals {
  blobs       = "Microsoft.Storage/storageAccounts/blobServices/containers/blobs"
  read        = "ActionMatches{'${local.blobs}/read'}"
  creates     = concat(["ActionMatches{'${local.blobs}/add/action'}"], var.staged_blocks ? ["ActionMatches{'${local.blobs}/write'}"] : [])
  not_created = join(" AND ", [for action in local.creates : "!(${action})"])
  name_is     = "@Resource[Microsoft.Storage/storageAccounts/blobServices/containers:name] StringEquals '${coalesce(var.container, "?")}'"

  readable  = { inbox = values(local.inbox), updates = concat(values(local.public), values(local.updates)) }
  creatable = { inbox = local.tickets, updates = local.answers }
  abac = { for side in ["inbox", "updates"] : side => length(local.creatable[side]) == 0 ? null : join(" AND ", [
    "((!(${local.read} AND NOT SubOperationMatches{'Blob.List'})) OR (${local.name_is} AND (${join(" OR ", [
      for folder in local.readable[side] : "@Resource[${local.blobs}:path] StringStartsWith '${folder}'"
    ])})))",
    "((!(${local.read} AND SubOperationMatches{'Blob.List'})) OR (${local.name_is} AND (${join(" OR ", [
      for folder in local.readable[side] : "@Request[${local.blobs}:prefix] StringStartsWith '${folder}'"
    ])})))",
    "((${local.not_created}) OR (${local.name_is} AND (${join(" OR ", [
      for pattern in local.creatable[side] : "@Resource[${local.blobs}:path] StringLike '${pattern}'"
    ])})))",
  ]) }

  subject = "/blobServices/default/containers/${coalesce(var.container, "?")}/blobs/"
}
