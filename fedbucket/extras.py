"""Convert errors that a user can fix, such as a missing library or file, into FedbucketError."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.util import find_spec

from fedbucket.protocol import shell, system
from fedbucket.protocol.errors import FedbucketError

OUT_OF_MEMORY = "the data or the model do not fit in memory: use fewer rows or columns, or a machine with more memory"
# Groups of libraries that several extras share.
_SECURE = ("cryptography",)
_CLIENT = ("torch", "scipy", "dp_accounting")
_REPORT = ("jinja2",)
_IN_EVERY_RUN = (*_SECURE, "scipy", "dp_accounting", "pyarrow")
_LIBRARIES: Mapping[str, Sequence[str]] = {
    "secure": _SECURE,
    "client": _CLIENT,
    "report": _REPORT,
    "tensorboard": ("tensorboard",),
    "mlflow": ("mlflow", "sqlalchemy", "alembic"),
    "sql": ("sqlalchemy", "sqlglot", "pyarrow"),
    "docx": ("docx",),
    "onnx": ("onnx",),
    "pandas": ("pandas",),
    "parquet": ("pyarrow",),
    "tables": ("scipy", *_REPORT, "filelock"),
    "sklearn": ("sklearn", "pandas", "pyarrow", "scipy", *_REPORT, "filelock"),
    "console": ("flask", "waitress", "scipy", *_REPORT, *_SECURE),
    "local": (*_CLIENT, *_REPORT, "filelock"),
    "encoders": (*_CLIENT, *_REPORT, "filelock", "transformers", "PIL"),
    "emulators": (
        "gcp_storage_emulator",
        "functions_framework",
        "azure_functions_runtime",
        "moto",
        "scipy",
        *_REPORT,
        "filelock",
    ),
}
"""The import names of the packages to check for each optional extra of pyproject.toml."""
_LONG_WINDOWS_PATH = 248  # characters: the default limit for a folder


@contextmanager
def wrap_user_errors(extra: str | None = None) -> Iterator[None]:
    """Re-raise the errors that a user can fix as FedbucketError, with a message that states what to do.

    Args:
        extra: an extra that the block needs. Its libraries are checked before the block runs.
    """
    if extra:
        require_extra(extra)
    try:
        yield
    except ValueError as error:
        raise FedbucketError(str(error)) from error
    except ModuleNotFoundError as error:
        needed = _find_extra(error)
        if needed is None:
            raise
        raise FedbucketError(_describe_missing(str(error.name), needed)) from error
    except MemoryError as error:
        raise FedbucketError(OUT_OF_MEMORY) from error
    except BrokenPipeError:
        raise  # as in `… | head`: click exits silently
    except OSError as error:
        if error.filename and error.strerror:
            message = f"{error.filename}: {error.strerror}"
            if system.WINDOWS and len(str(error.filename)) >= _LONG_WINDOWS_PATH:
                message += ". The path may be too long: use a shorter folder, or enable long paths in Windows"
        else:
            message = str(error)
        raise FedbucketError(message) from error


@contextmanager
def advising_extra(extra: str) -> Iterator[None]:
    """If the block lacks a library that all studies need, name this extra, which also covers the user's next step."""
    try:
        yield
    except ModuleNotFoundError as error:
        library, _, _ = str(error.name).partition(".")
        if library not in (*_IN_EVERY_RUN, *_LIBRARIES.get(extra, ())):
            raise
        raise FedbucketError(_describe_missing(library, extra)) from error


def require_extra(extra: str, *others: str) -> None:
    """Raise FedbucketError unless the libraries of all these extras are installed. One command installs the rest."""
    if extra == "emulators":
        system.refuse_on_windows("Emulating a cloud")
    missing: dict[str, str] = {}  # each library, with the first extra that has it
    for name in (extra, *others):
        for library in _LIBRARIES[name]:
            if find_spec(library) is None:
                missing.setdefault(library, name)
    if missing:
        extras = ",".join(dict.fromkeys(missing.values()))
        raise FedbucketError(_describe_missing(next(iter(missing)), extras))


def _find_extra(error: ModuleNotFoundError) -> str | None:
    """Return the first extra that installs the missing module; None if none does."""
    library = str(error.name).partition(".")[0]
    for extra, libraries in _LIBRARIES.items():
        if library in libraries:
            return extra
    return None


def _describe_missing(library: str, extra: str) -> str:
    return f"{library} is missing: {shell.pip_install(extra)}"
