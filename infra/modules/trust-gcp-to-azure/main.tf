# A Google service account authenticates to Azure with an ID token, without a client secret. It acts as an identity that
# this organisation owns and can revoke.

resource "azurerm_user_assigned_identity" "this" {
  name                = var.name
  resource_group_name = var.resource_group_name
  location            = var.location
  tags                = var.tags
}

resource "azurerm_federated_identity_credential" "this" {
  name                      = "google"
  user_assigned_identity_id = azurerm_user_assigned_identity.this.id
  issuer                    = "https://accounts.google.com"
  subject                   = var.unique_id
  audience                  = ["api://AzureADTokenExchange"]
}
