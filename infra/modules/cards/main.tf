# Reads and validates the cards that other organisations sent. Terraform alone would report a wrong file as a type
# error.

locals {
  files         = { for file in fileset(var.folder, "*.json") : trimsuffix(file, ".json") => "${var.folder}/${file}" }
  cards         = { for name, file in local.files : name => try(jsondecode(file(file)), null) }
  invalid_files = join(", ", [for name, card in local.cards : local.files[name] if !can(var.sender == "client" ? card.inbox : card.bucket)])

  # A card names the client that it is from or for. One that names none is accepted.
  clients      = { for name, card in local.cards : name => try(coalesce(card.client), coalesce(var.recipient, name)) }
  misaddressed = [for name, client in local.clients : name if client != coalesce(var.recipient, name)]

  # The error describes the first card that names an unexpected client.
  misaddressed_file = try(local.files[local.misaddressed[0]], "")
  unexpected_client = try(local.clients[local.misaddressed[0]], "")

  print_commands = { client = "terraform output -json cards | jq .consortium", parent = "terraform output -json card" }
}
