"""Connect to a site's database for `fedbucket extract`, read-only if the database supports that.

Passwords are redacted from error messages.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self
from urllib.parse import quote, quote_plus

from sqlalchemy import URL, Connection, Engine, NullPool, create_engine, make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, NoSuchModuleError, SQLAlchemyError

from fedbucket.files import private_scratch
from fedbucket.protocol import shell
from fedbucket.protocol.errors import FedbucketError
from fedbucket.tables.sql.session import SETUP, confine_duckdb, read_only_session

_EXAMPLES = "such as postgresql+psycopg://USER@HOST/DATABASE or sqlite:///FILE"
_SECRET_NAME = r"pwd|pass|secret|token|key"
# An option in an ODBC connection string has its value in braces, as in PWD={a;b}, or bare, as in PWD=ab.
_BRACED_VALUE = r"\{((?:[^}]|\}\})*)\}"  # within the braces, }} stands for }
_BARE_VALUE = r"([^;]*)"
_SECRET_ASSIGNMENT = rf"(?:{_SECRET_NAME})\w*\s*=\s*"  # such as "PWD=" or "Password = "
_SECRET_IN_OPTIONS = re.compile(f"{_SECRET_ASSIGNMENT}(?:{_BRACED_VALUE}|{_BARE_VALUE})", re.IGNORECASE)
# The line of a query that a PostgreSQL error quotes, and below it the caret that points at the mistake.
_CURSOR_EXCERPT = re.compile(r'(LINE 1: )(DECLARE "\w+" CURSOR FOR )(.*\n)( *)\^')
_PASSWORD_REFUSED = re.compile(r"no password supplied|password authentication failed")


@dataclass(frozen=True)
class Database:
    """The address of a database, with its credentials."""

    url: URL = field(repr=False)

    @classmethod
    def from_url(cls, text: str, password: str | None = None) -> Self:
        """Return the database of a SQLAlchemy URL; raises FedbucketError, which never quotes the URL.

        Args:
            password: replaces any password in the URL, and needs no escaping. Plain SQLite and DuckDB files ignore it.
        """
        try:
            url = make_url(text.strip())
        except ArgumentError, ValueError:
            raise FedbucketError(f"expected a database URL, {_EXAMPLES}; give the password separately") from None
        _, _, after_scheme = text.partition("://")
        _, _, after_user = after_scheme.partition(":")
        if url.password is not None and after_user.count("@") > 1:  # the rest of the password would become the host
            raise FedbucketError("the database URL has an @ after its password: write it as %40")
        if url.drivername == "postgres":  # hosting providers use this spelling, which SQLAlchemy does not accept
            url = url.set(drivername="postgresql+psycopg")
        is_plain_file = url.drivername in ("sqlite", "sqlite+pysqlite", "duckdb")
        if password and not is_plain_file:
            url = url.set(password=password)
        return cls(url)

    @property
    def lacks_password(self) -> bool:
        """Whether the URL names a user, but no password."""
        return self.url.username is not None and self.url.password is None

    @property
    def has_read_only_transactions(self) -> bool:
        """Whether the database can be told to refuse writes. Otherwise they are only rolled back."""
        return self.url.get_backend_name() in SETUP

    @contextmanager
    def connect(self) -> Iterator[Connection]:
        """Yield a connection whose transaction is rolled back. It is read-only if `has_read_only_transactions`.

        Raises:
            FedbucketError: the driver is missing, or the database reports an error, also inside the block.
        """
        engine = self._create_engine()
        error_prefix = "cannot connect to the database"
        try:
            # `cleanup` comes first, so that DuckDB's scratch folder is deleted only after the connection has closed.
            with ExitStack() as cleanup, engine.connect() as connection, read_only_session(connection):
                if connection.dialect.name == "duckdb":
                    confine_duckdb(connection, cleanup.enter_context(private_scratch()))
                error_prefix = "the query failed"
                yield connection
        except SQLAlchemyError as error:
            cause = error.orig if isinstance(error, DBAPIError) else error
            raise FedbucketError(f"{error_prefix}: {_clarify(self._redact(cause))}") from None
        except (TypeError, ValueError, OverflowError) as error:  # drivers raise these for an unknown option or value
            raise FedbucketError(f"{error_prefix}: {self._redact(error)}") from None
        finally:
            engine.dispose()

    def _create_engine(self) -> Engine:
        """Return an engine without connecting; raise FedbucketError for a missing file or driver, or a bad URL."""
        name = self.url.database or ""
        # With the option `uri`, the name can be a URI instead of a path.
        is_sqlite_path = self.url.get_backend_name() == "sqlite" and "uri" not in self.url.query
        if is_sqlite_path and not Path(name).is_file():  # SQLite would silently create an empty database
            raise FedbucketError(f"{name!r}: no such SQLite file. An absolute path follows four slashes: sqlite:////…")
        is_duckdb_file = self.url.get_backend_name() == "duckdb" and name and not name.startswith(":memory:")
        options = {"read_only": True} if is_duckdb_file else {}
        try:
            return create_engine(self.url, poolclass=NullPool, connect_args=options)
        except NoSuchModuleError:
            raise FedbucketError(
                f"no driver for {self.url.drivername}:// is installed; expected a database URL, {_EXAMPLES}"
            ) from None
        except ImportError as error:
            if error.name == "psycopg":
                remedy = shell.join(["pip", "install", "psycopg[binary]"])
            else:
                remedy = "install it with pip"
            raise FedbucketError(f"the database driver is missing ({self._redact(error)}): {remedy}") from None
        except (SQLAlchemyError, TypeError, ValueError) as error:
            raise FedbucketError(f"the database URL is invalid: {self._redact(error)}") from None

    def _redact(self, error: BaseException | None) -> str:
        text = str(error).strip()
        spellings = set()
        for secret in self._list_secrets():
            spellings.update([secret, quote(secret), quote_plus(secret)])
        for secret in sorted(spellings - {""}, key=len, reverse=True):  # one secret may contain another
            text = text.replace(secret, "***")
        return text

    def _list_secrets(self) -> Iterator[str]:
        """Yield the password, and any secret in the URL's options or in an ODBC connection string among them."""
        yield self.url.password or ""
        for name, values in self.url.normalized_query.items():
            for value in values:
                if re.search(_SECRET_NAME, name, re.IGNORECASE):
                    yield value
                for in_braces, bare in _SECRET_IN_OPTIONS.findall(value):
                    yield in_braces or bare
                    yield in_braces.replace("}}", "}")  # a driver may quote either spelling


def _clarify(message: str) -> str:
    """Make an error of PostgreSQL easier to act on.

    If the password was refused, add a remedy. If the error quotes the query, remove the DECLARE … CURSOR FOR that the
    driver put before the user's text.
    """
    if _PASSWORD_REFUSED.search(message):
        return f"{message}\nCheck the user in the URL, and set FEDBUCKET_DATABASE_PASSWORD to its password"
    return _CURSOR_EXCERPT.sub(_remove_cursor, message)


def _remove_cursor(match: re.Match[str]) -> str:
    """Return a quoted line without the cursor's declaration, and with the caret moved left to match."""
    label, cursor, excerpt, indent = match.groups()
    return f"{label}{excerpt}{indent[len(cursor) :]}^"
