"""Exchange a cloud function's own token for an access token of Microsoft Entra ID, through a federated credential.

`google_in_azure` and `azure_in_azure` use this to reach Azure storage without a stored key.
"""

import re
from collections.abc import Callable
from threading import Lock
from typing import Any, cast

from azure.core.credentials import AccessTokenInfo, TokenRequestOptions
from azure.core.exceptions import AzureError, ClientAuthenticationError, ServiceResponseError
from azure.identity import ClientAssertionCredential

from fedbucket.protocol.stores.retries import CONNECT, READ

AUDIENCE = "api://AzureADTokenExchange"  # what a federated credential in Azure expects
NO_GOOGLE_TOKEN = "no_google_id_token"  # not running in Google Cloud, or the function has no service account
NO_AZURE_TOKEN = "no_azure_token"  # not running in Azure, or the function lacks this identity


class FederatedCredential(ClientAssertionCredential):
    """Caches the access token until shortly before it expires. Concurrent threads request it only once."""

    def __init__(self, tenant: str, client: str, fetch_assertion: Callable[[], str]) -> None:
        # No retries here: the store does all retrying.
        super().__init__(tenant, client, fetch_assertion, retry_total=0, connection_timeout=CONNECT, read_timeout=READ)
        self._lock = Lock()

    def get_token_info(self, *scopes: str, options: TokenRequestOptions | None = None) -> AccessTokenInfo:
        try:
            with self._lock:
                return super().get_token_info(*scopes, options=options)
        except ClientAuthenticationError as error:
            refusal = _reduce_to_code(error)
        raise refusal  # outside the handler, so that the SDK's error and its text are not chained to it


def _reduce_to_code(error: ClientAuthenticationError) -> AzureError:
    """Return a new error with only the code that `error` mentions. If it mentions none, return a retryable error.

    Entra ID's codes look like AADSTS700016. Dropping the rest of the text keeps any token in it out of the logs.
    """
    code = re.search(rf"AADSTS\d+|{NO_GOOGLE_TOKEN}|{NO_AZURE_TOKEN}", str(error))
    if code is None:
        return ServiceResponseError("an unexpected response: Entra ID may be unavailable")
    refusal: Any = ClientAuthenticationError("no access token")
    refusal.error_code = code[0]
    return cast(ClientAuthenticationError, refusal)
