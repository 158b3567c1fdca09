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
  ticket_patterns = [for name, folder in local.inbox : contains(var.consortiums, name) ? "${folder}*/??????*.json" : "${folder}??????*.json"]
  upload_patterns = flatten([for name, folder in local.updates : contains(var.consortiums, name) ?
    ["${folder}*/??????.safetensors", "${folder}*/*.*.json"] : ["${folder}??????.safetensors", "${folder}??????.*.json"]
  ])
  upload_suffixes = { for name in local.names : name => concat(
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
      "resource.name.startsWith(\"${local.objects}${folder}\") && (${join(" || ", [for ending in local.upload_suffixes[name] : "resource.name.endsWith(\"${ending}\")"])})"
    }
  }
}

# Azure allows one assignment per role, principal and container, so one condition covers all federations.
locals {
  blobs             = "Microsoft.Storage/storageAccounts/blobServices/containers/blobs"
  is_read           = "ActionMatches{'${local.blobs}/read'}"
  creates           = concat(["ActionMatches{'${local.blobs}/add/action'}"], var.staged_blocks ? ["ActionMatches{'${local.blobs}/write'}"] : [])
  is_not_create     = join(" AND ", [for action in local.creates : "!(${action})"])
  is_this_container = "@Resource[Microsoft.Storage/storageAccounts/blobServices/containers:name] StringEquals '${coalesce(var.container, "?")}'"

  # The side `inbox` is the parent's access to a client's container, and `updates` is a client's access to the parent's.
  readable  = { inbox = values(local.inbox), updates = concat(values(local.public), values(local.updates)) }
  creatable = { inbox = local.ticket_patterns, updates = local.upload_patterns }

  # An ABAC clause has the form "the request is not this action, OR its target is allowed".
  is_not_get  = "!(${local.is_read} AND NOT SubOperationMatches{'Blob.List'})"
  is_not_list = "!(${local.is_read} AND SubOperationMatches{'Blob.List'})"
  may_get = { for side, folders in local.readable : side =>
    join(" OR ", [for folder in folders : "@Resource[${local.blobs}:path] StringStartsWith '${folder}'"])
  }
  may_list = { for side, folders in local.readable : side =>
    join(" OR ", [for folder in folders : "@Request[${local.blobs}:prefix] StringStartsWith '${folder}'"])
  }
  may_create = { for side, patterns in local.creatable : side =>
    join(" OR ", [for pattern in patterns : "@Resource[${local.blobs}:path] StringLike '${pattern}'"])
  }
  abac = { for side in ["inbox", "updates"] : side => length(local.creatable[side]) == 0 ? null : join(" AND ", [
    "((${local.is_not_get}) OR (${local.is_this_container} AND (${local.may_get[side]})))",
    "((${local.is_not_list}) OR (${local.is_this_container} AND (${local.may_list[side]})))",
    "((${local.is_not_create}) OR (${local.is_this_container} AND (${local.may_create[side]})))",
  ]) }

  subject = "/blobServices/default/containers/${coalesce(var.container, "?")}/blobs/"
}
