"""Identities of functions in another cloud or tenant. They consist of public identifiers, and need no stored key.

The function's own cloud issues a token for it, and the other cloud trusts that issuer (`infra/modules/trust-…`).
"""

from typing import Annotated, Literal

from pydantic import Field

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import AzureUrl, GoogleUrl, Text


class GoogleInAzure(Document):
    """A Google service account that an Azure tenant accepts as one of its own identities."""

    trust: Literal["gcp-to-azure"]
    bucket: AzureUrl
    """The URL of the bucket, or a prefix of it: "az://account" stands for all containers of the account."""
    tenant: Text
    """The Azure tenant's id."""
    client: Text
    """The client id of the Azure identity that has the federated credential."""


class AzureInGoogle(Document):
    """An Azure managed identity that a Google workload identity pool accepts."""

    trust: Literal["azure-to-gcp"]
    bucket: GoogleUrl
    """The URL of the bucket, or a prefix of it."""
    provider: Text
    """//iam.googleapis.com/projects/N/locations/global/workloadIdentityPools/P/providers/Q"""
    resource: Text
    """The application, api://…, for which the managed identity requests its token: the provider's audience."""


class AzureInAzure(Document):
    """An Azure managed identity that signs in to another tenant as a multi-tenant application."""

    trust: Literal["azure-to-azure"]
    bucket: AzureUrl
    """The URL of the bucket, or a prefix of it."""
    tenant: Text
    """The id of the bucket's tenant."""
    client: Text
    """The client id of the application that has the managed identity as its federated credential."""


Identity = Annotated[GoogleInAzure | AzureInGoogle | AzureInAzure, Field(discriminator="trust")]
