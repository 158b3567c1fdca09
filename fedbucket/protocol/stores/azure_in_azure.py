"""Keyless access to another Azure tenant for a managed identity, through a multi-tenant application.

Azure issues a token to the cloud function's managed identity (AZURE_CLIENT_ID selects the identity), and the bucket's
tenant exchanges it for an access token of the application.
"""

import os
from contextlib import suppress
from functools import cache

from azure.core.exceptions import AzureError, ClientAuthenticationError
from azure.identity import ManagedIdentityCredential

from fedbucket.protocol.stores.entra_exchange import AUDIENCE, NO_AZURE_TOKEN, FederatedCredential
from fedbucket.protocol.stores.retries import CONNECT, READ


@cache
def credential(tenant: str, client: str) -> FederatedCredential:
    """Return the credential of the application whose id is `client`, in `tenant`. This process's buckets share it."""
    identity_id = os.environ.get("AZURE_CLIENT_ID")  # noqa: TID251 - read as Azure's default chain does
    identity = ManagedIdentityCredential(client_id=identity_id, connection_timeout=CONNECT, read_timeout=READ)

    def fetch_assertion() -> str:
        """Return the managed identity's token. If Azure refuses, raise an error that omits Azure's own message."""
        with suppress(AzureError, ValueError):
            return str(identity.get_token(f"{AUDIENCE}/.default").token)
        # Azure's error is not chained to this one, so that no traceback can quote a token from it.
        raise ClientAuthenticationError(NO_AZURE_TOKEN)

    return FederatedCredential(tenant, client, fetch_assertion)
