"""`Fault`: the failure of a request to a store, without its SDK's types."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Fault:
    """An SDK error, reduced to an HTTP status (0: no response; 401: no credentials) and an error code.

    Attributes:
        login: if no credentials were found, the command with which a user logs in.
        network: if the network stopped the request, the cause and its remedy.
        is_login: whether the token service failed, and not the store.
        remedy: what to do about a refused login, if that is known.
    """

    status: int
    code: str
    login: str | None = None
    network: str | None = None
    is_login: bool = False
    remedy: str | None = None
