"""`[dask]` in client.toml: the site's own Dask workers, which process a large table in blocks of rows."""

from ipaddress import ip_address
from typing import Self
from urllib.parse import urlsplit

from pydantic import model_validator

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import Count, Seconds, Text


class DaskSettings(Document):
    """Workers that sum a large table's blocks. They see rows and sums without noise."""

    workers: Count | None = None
    """How many worker processes the client starts on its own machine."""
    scheduler: Text | None = None
    """The address of the site's own scheduler: tls://HOST:PORT or, on loopback, tcp://127.0.0.1:PORT."""
    tls_ca_file: Text | None = None
    """The certificate of the cluster's own authority. All three `tls_` paths are relative to the settings."""
    tls_cert: Text | None = None
    """The client's certificate."""
    tls_key: Text | None = None
    """The client's private key, unless `tls_cert` contains it."""
    timeout: Seconds = 120
    """Seconds to wait for the scheduler, and for a worker while there is none."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        has_neither = self.workers is None and self.scheduler is None
        has_both = self.workers is not None and self.scheduler is not None
        if has_neither or has_both:
            raise ValueError("expected either `workers` or `scheduler`")
        if self.scheduler is not None:
            _check_scheduler(self.scheduler)
        if self.uses_tls and not (self.tls_ca_file and self.tls_cert):
            raise ValueError("a scheduler at tls:// needs tls_ca_file and tls_cert")
        names_tls_file = bool(self.tls_ca_file or self.tls_cert or self.tls_key)
        if names_tls_file and not self.uses_tls:
            raise ValueError("tls_ca_file, tls_cert and tls_key need a scheduler at tls://")
        return self

    @property
    def uses_tls(self) -> bool:
        """Whether the named scheduler is reached with TLS."""
        return (self.scheduler or "").startswith("tls://")


def _check_scheduler(scheduler: str) -> None:
    address = urlsplit(scheduler)
    has_required_parts = address.scheme in ("tcp", "tls") and address.hostname and address.port
    has_nothing_else = scheduler == f"{address.scheme}://{address.netloc}" and "@" not in address.netloc
    if not (has_required_parts and has_nothing_else):
        raise ValueError(f"scheduler: expected tls://HOST:PORT or tcp://127.0.0.1:PORT, got {scheduler!r}")
    if not is_protected(scheduler):
        raise ValueError(
            "scheduler: partial sums have no noise, so an address beyond loopback needs TLS: use "
            f"tls://{address.netloc}, with tls_ca_file, tls_cert and tls_key"
        )


def is_protected(address: str) -> bool:
    """Return whether traffic to a Dask address is encrypted or stays on this machine. Host names are not resolved."""
    parts = urlsplit(address)
    if parts.scheme == "tls" or parts.hostname == "localhost":
        return True
    try:
        return ip_address(parts.hostname or "").is_loopback
    except ValueError:  # a host name
        return False
