"""Keyless access to Azure for a Google service account, through a federated credential.

The function's metadata server issues an ID token, and Microsoft Entra ID exchanges it for an access token.
"""

from contextlib import suppress
from functools import cache
from typing import Any

from azure.core.exceptions import ClientAuthenticationError
from google.auth.exceptions import GoogleAuthError
from google.auth.transport.requests import Request
from google.oauth2.id_token import fetch_id_token_credentials

from fedbucket.protocol.stores.entra_exchange import AUDIENCE, NO_GOOGLE_TOKEN, FederatedCredential


class GoogleInAzureCredential(FederatedCredential):
    """Caches both tokens until shortly before they expire. Concurrent threads request them only once."""

    def __init__(self, tenant: str, client: str) -> None:
        super().__init__(tenant, client, self._assertion)
        self._http = Request()
        self._google: Any = None

    def _assertion(self) -> str:
        with suppress(GoogleAuthError, ValueError):
            return self._id_token()
        raise ClientAuthenticationError(NO_GOOGLE_TOKEN)

    def _id_token(self) -> str:
        if self._google is None:
            self._google = fetch_id_token_credentials(AUDIENCE, self._http)
        if not self._google.valid:
            self._google.refresh(self._http)
        return str(self._google.token)


@cache
def credential(tenant: str, client: str) -> GoogleInAzureCredential:
    """Return the credential, which all buckets of this process share."""
    return GoogleInAzureCredential(tenant, client)
