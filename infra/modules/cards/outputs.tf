output "cards" {
  description = "The cards' content, by file name without `.json`."
  value       = local.cards
  precondition {
    condition     = local.invalid_files == ""
    error_message = "Expected the card of a ${var.sender}, got something else: ${local.invalid_files}. The ${var.sender} prints its card by: ${local.print_commands[var.sender]}"
  }
  precondition {
    condition = length(local.misaddressed) == 0
    error_message = (var.recipient == null ?
      "${local.misaddressed_file} is the card of ${local.unexpected_client}: give the file the client's name." :
      "${local.misaddressed_file} is the card for ${local.unexpected_client}: ask the parent for the one for ${coalesce(var.recipient, "you")}."
    )
  }
}
