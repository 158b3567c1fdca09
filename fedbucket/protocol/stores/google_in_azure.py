"""Keyless access to Azure for a Google service account, through a federated credential.

Google Cloud's metadata server issues an ID token, and Microsoft Entra ID exchanges it for an access token.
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
    """An Azure credential that presents a Google ID token.

    The ID token and the access token are cached until shortly before they expire. Concurrent threads request them only
    once.

    Args:
        tenant, client: the tenant id and the client id of the identity in Entra ID.
    """

    def __init__(self, tenant: str, client: str) -> None:
        super().__init__(tenant, client, self._get_assertion)
        self._http = Request()
        self._google_credentials: Any = None

    def _get_assertion(self) -> str:
        """Return the ID token to present to Entra ID; raises Azure's error type if Google issues none."""
        with suppress(GoogleAuthError, ValueError):
            return self._fetch_id_token()
        # Raised outside the handler, so that Google's error is not chained to this one.
        raise ClientAuthenticationError(NO_GOOGLE_TOKEN)

    def _fetch_id_token(self) -> str:
        if self._google_credentials is None:
            self._google_credentials = fetch_id_token_credentials(AUDIENCE, self._http)
        if not self._google_credentials.valid:
            self._google_credentials.refresh(self._http)
        return str(self._google_credentials.token)


@cache
def credential(tenant: str, client: str) -> GoogleInAzureCredential:
    """Return the credential, which all buckets of this process share."""
    return GoogleInAzureCredential(tenant, client)
