"""Keyless access to Azure for a Google service account, through a federated credential.

Google Cloud's metadata server issues an ID token, and Microsoft Entra ID exchanges it for an access token.
"""

from functools import cache
from typing import Any

from google.auth.exceptions import GoogleAuthError
from google.auth.transport.requests import Request
from google.oauth2.id_token import fetch_id_token_credentials

from fedbucket.protocol.errors import LoginFailed
from fedbucket.protocol.faults import Fault
from fedbucket.protocol.stores.entra_exchange import AUDIENCE, NO_GOOGLE_TOKEN, FederatedCredential
from fedbucket.protocol.stores.google_login import open_token_transport
from fedbucket.protocol.stores.login_faults import UNEXPECTED_RESPONSE, find_outage, outage, refusal


class GoogleInAzureCredential(FederatedCredential):
    """An Azure credential that presents a Google ID token.

    The ID token and the access token are cached until shortly before they expire. Concurrent threads request them only
    once.

    Args:
        tenant, client: the tenant id and the client id of the identity in Entra ID.
    """

    def __init__(self, tenant: str, client: str) -> None:
        super().__init__(tenant, client, self._get_assertion)
        self._http = open_token_transport()
        self._google_credentials: Any = None

    def _get_assertion(self) -> str:
        """Return the ID token to present to Entra ID; raises LoginFailed if Google issues none."""
        try:
            return self._fetch_id_token()
        except ValueError, KeyError, TypeError:  # the SDK could not parse the metadata server's response
            fault: Fault | None = outage(UNEXPECTED_RESPONSE)
        except (GoogleAuthError, OSError) as error:
            is_in_google = self._google_credentials is not None  # elsewhere, the metadata server never answers
            fault = find_outage(error) if is_in_google else None
        # Raised outside the handler, so that Google's error is not chained to this one.
        raise LoginFailed(fault or refusal(NO_GOOGLE_TOKEN))

    def _fetch_id_token(self) -> str:
        if self._google_credentials is None:
            self._google_credentials = fetch_id_token_credentials(AUDIENCE, Request())
        if not self._google_credentials.valid:
            self._google_credentials.refresh(self._http)
        return str(self._google_credentials.token)


@cache
def credential(tenant: str, client: str) -> GoogleInAzureCredential:
    """Return the credential, which all buckets of this process share."""
    return GoogleInAzureCredential(tenant, client)
