"""The table of bucket URL schemes, which settings, `open_store`, clients' data and the emulated clouds all use.

Each kind of store has one module, one entry in `SCHEMES`, and an extra in pyproject.toml that installs its SDK. The
module has a function `open_url(url, bucket, prefix, identity)`, which returns the bucket.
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
        bucket: the regular expression for the part after `://`, in a URL without a prefix.
        example: an example URL for messages.
        module: the module in this package that opens it.
        extra: the extra that installs its SDK, as in `pip install 'fedbucket[extra]'`; None if it needs none. Schemes
            with an extra are cloud buckets, whose URLs may continue with a prefix or an object's key.
        library: the top-level package of the SDK.
        trust: the kind of `[[identity]]` section in the settings that lets a function in another cloud access such a
            bucket; None if there is no such kind.
        shared: whether other processes can open such a bucket, so that settings may name it. False for `memory://`.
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
    def is_cloud(self) -> bool:
        """Whether such a bucket is in a cloud. Only cloud buckets need an SDK, and so an extra."""
        return self.extra is not None

    @property
    def trusts(self) -> tuple[str, ...]:
        """All kinds of `[[identity]]` that give access to such a bucket."""
        return tuple(kind for kind in (self.trust, self.tenant_trust) if kind is not None)


GOOGLE = Scheme("gs", "[^/]+", "gs://bucket", module="gcs", extra="gcp", library="google", trust="azure-to-gcp")
AZURE = Scheme(
    "az",
    "[^/]+/[^/]+",
    "az://account/container",
    module="azure",
    extra="azure",
    library="azure",
    trust="gcp-to-azure",
    tenant_trust="azure-to-azure",
)
SCHEMES: tuple[Scheme, ...] = (
    Scheme("file", ".+", "file:///folder", module="file"),
    GOOGLE,
    AZURE,
    Scheme("s3", "[^/]+", "s3://bucket", module="s3", extra="s3", library="boto3"),
    Scheme("memory", ".*", "memory://name", module="memory", shared=False),
)

_NAME = r"[A-Za-z0-9_-][A-Za-z0-9._-]*"  # one part of a path; it cannot start with a dot, which rules out ".."
_PATH = re.compile(rf"{_NAME}(?:/{_NAME})*/?", re.ASCII)


def scheme_of(url: str) -> Scheme | None:
    """Return the scheme of a URL; None if it is unknown."""
    for scheme in SCHEMES:
        if url.startswith(f"{scheme.name}://"):
            return scheme
    return None


def split(url: str) -> tuple[Scheme, str, str] | None:
    """Return the (scheme, bucket, prefix) of a URL; None if it does not match the grammar of `open_store`."""
    scheme = scheme_of(url)
    if scheme is None:
        return None
    path = url.removeprefix(f"{scheme.name}://")
    if not scheme.is_cloud:  # only a cloud URL can have a prefix
        return scheme, path, ""
    match = re.fullmatch(f"(?P<bucket>{scheme.bucket})(?:/(?P<prefix>.*))?", path.rstrip("/"), re.DOTALL)
    if match is None or not _PATH.fullmatch(path):
        return None
    return scheme, match["bucket"], match["prefix"] or ""


def in_bucket(url: str) -> tuple[str, str] | None:
    """Split the URL of an object or prefix in a cloud bucket into (bucket URL, name); None for any other text."""
    scheme = scheme_of(url)
    if scheme is None or not scheme.is_cloud:
        return None
    match = re.fullmatch(f"(?P<bucket>{scheme.name}://{scheme.bucket})/(?P<name>.+)", url)
    if match is None:
        return None
    return match["bucket"], match["name"]


def any_bucket() -> str:
    """Return the pattern of a bucket URL in settings. It checks only the scheme; `open_store` checks the rest."""
    names = "|".join(scheme.name for scheme in SCHEMES if scheme.shared)
    return f"({names})://.+"


def whole_bucket() -> str:
    """Return the pattern of the URL of a bucket without a prefix."""
    patterns = []
    for scheme in SCHEMES:
        if scheme.shared:
            optional_slash = "/?" if scheme.is_cloud else ""
            patterns.append(f"{scheme.name}://{scheme.bucket}{optional_slash}")
    return "|".join(patterns)


def describe_url_examples(describe: Callable[[Scheme], str] = lambda scheme: scheme.example) -> str:
    """Return a phrase with an example of each scheme that settings may name, formatted by `describe`."""
    *others, last = [describe(scheme) for scheme in SCHEMES if scheme.shared]
    return f"{', '.join(others)} or {last}"


def extra_of(library: str) -> str | None:
    """Return the pip extra that provides a module, such as "s3" for "boto3.s3"; None if no store needs the module."""
    package, _, _ = library.partition(".")
    for scheme in SCHEMES:
        if scheme.library == package:
            return scheme.extra
    return None


def describe_missing_emulator(url: str) -> str:
    """Return the error message for `EMULATED_BUCKET` in an environment that names no emulator."""
    return (
        f"{url} exists only in a local emulator, and this environment names none: set the variables that `fedbucket "
        "emulate` has printed, with `. runs/NAME/environment.sh`"
    )
