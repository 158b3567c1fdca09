"""The table of bucket URL schemes, which settings, `open_store`, clients' data and the emulated clouds all use.

A store consists of one module, its row here, and the extra in pyproject.toml that installs its SDK. The module has a
function `open_url(url, bucket, prefix, identity)`, which returns the bucket.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

EMULATED_BUCKET = "fedbucket-emulator"
"""The parent bucket of `fedbucket emulate`. It is never opened in a real cloud, where a stranger could own it."""


@dataclass(frozen=True)
class Scheme:
    """One kind of bucket.

    Attributes:
        name: the part before `://`.
        bucket: the regular expression for the rest of a whole bucket's URL.
        example: an example URL for messages.
        module: the module in this package that opens it.
        extra: the extra that installs its SDK, as in `pip install 'fedbucket[extra]'`; None if it needs none. Schemes
            with an extra are cloud buckets, whose URLs may continue with a prefix or an object's key.
        library: the top-level package of the SDK.
        trust: the kind of `[[identity]]` that gives another cloud's function access; None if there is none.
        shared: whether settings may name it. An in-memory bucket means nothing to other processes.
        tenant_trust: the kind of `[[identity]]` for a function in another tenant of the same cloud.
    """

    name: str
    bucket: str
    example: str
    module: str
    extra: str | None = None
    library: str | None = None
    trust: str | None = None
    shared: bool = True
    tenant_trust: str | None = None

    @property
    def trusts(self) -> tuple[str, ...]:
        """All kinds of `[[identity]]` that give access to such a bucket."""
        return tuple(kind for kind in (self.trust, self.tenant_trust) if kind is not None)


GOOGLE = Scheme("gs", "[^/]+", "gs://bucket", "gcs", "gcp", "google", "azure-to-gcp")
AZURE = Scheme(
    "az",
    "[^/]+/[^/]+",
    "az://account/container",
    "azure",
    "azure",
    "azure",
    "gcp-to-azure",
    tenant_trust="azure-to-azure",
)
SCHEMES: tuple[Scheme, ...] = (
    Scheme("file", ".+", "file:///folder", "file"),
    GOOGLE,
    AZURE,
    Scheme("s3", "[^/]+", "s3://bucket", "s3", "s3", "boto3"),
    Scheme("memory", ".*", "memory://name", "memory", shared=False),
)

_NAME = r"[A-Za-z0-9_-][A-Za-z0-9._-]*"
_PATH = re.compile(rf"{_NAME}(?:/{_NAME})*/?", re.ASCII)


def scheme_of(url: str) -> Scheme | None:
    """Return the scheme of a URL; None if it is unknown."""
    name, separator, _ = url.partition("://")
    return next((scheme for scheme in SCHEMES if separator and scheme.name == name), None)


def split(url: str) -> tuple[Scheme, str, str] | None:
    """Return the (scheme, bucket, prefix) of a URL; None if it does not match the grammar of `open_store`."""
    scheme = scheme_of(url)
    if scheme is None:
        return None
    path = url.partition("://")[2]
    if scheme.extra is None:
        return scheme, path, ""
    found = re.fullmatch(f"({scheme.bucket})(?:/(.*))?", path.rstrip("/"), re.DOTALL)
    if found is None or not _PATH.fullmatch(path):
        return None
    return scheme, found[1], found[2] or ""


def in_bucket(url: str) -> tuple[str, str] | None:
    """Split the URL of an object or prefix in a cloud bucket into (bucket URL, name); None for any other text."""
    for scheme in SCHEMES:
        if scheme.extra and (found := re.fullmatch(f"({scheme.name}://{scheme.bucket})/(.+)", url)):
            return found[1], found[2]
    return None


def any_bucket() -> str:
    """Return the pattern of a bucket URL in settings. It checks only the scheme; `open_store` checks the rest."""
    return f"({'|'.join(scheme.name for scheme in SCHEMES if scheme.shared)})://.+"


def whole_bucket() -> str:
    """Return the pattern of the URL of a bucket without a prefix."""
    slash = {True: "/?", False: ""}
    shared = (scheme for scheme in SCHEMES if scheme.shared)
    return "|".join(f"{scheme.name}://{scheme.bucket}{slash[scheme.extra is not None]}" for scheme in shared)


def examples(describe: Callable[[Scheme], str] = lambda scheme: scheme.example) -> str:
    """Return a phrase with one example per scheme, each formatted by `describe`."""
    *others, last = [describe(scheme) for scheme in SCHEMES if scheme.shared]
    return f"{', '.join(others)} or {last}"


def extra_of(library: str) -> str | None:
    """Return the extra that installs the library with this module; None if no store needs it."""
    top = library.partition(".")[0]
    return next((scheme.extra for scheme in SCHEMES if scheme.library == top), None)


def describe_missing_emulator(url: str) -> str:
    """Return the error message for `EMULATED_BUCKET` in an environment that names no emulator."""
    return (
        f"{url} exists only in a local emulator, and this environment names none: set the variables that `fedbucket "
        "emulate` has printed, with `. runs/NAME/environment.sh`"
    )
