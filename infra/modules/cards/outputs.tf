output "cards" {
  description = "The cards' content, by file name without `.json`."
  value       = local.cards
  precondition {
    condition     = local.wrong == ""
    error_message = "Expected the card of a ${var.sender}, got something else: ${local.wrong}. The ${var.sender} prints its card by: ${local.printed_by[var.sender]}"
  }
  precondition {
    condition     = local.stranger == null
    error_message = var.recipient == null ? "${try(local.files[local.stranger], "")} is the card of ${try(local.clients[local.stranger], "")}: give the file the client's name." : "${try(local.files[local.stranger], "")} is the card for ${try(local.clients[local.stranger], "")}: ask the parent for the one for ${coalesce(var.recipient, "you")}."
  }
}
