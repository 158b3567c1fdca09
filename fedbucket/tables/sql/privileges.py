"""Warn if a database account may do more than read, because no check of a query's text can rule out every write."""

import re

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from fedbucket.tables.sql.session import MYSQL_DIALECTS

_REMEDY = "Use an account that may only read: no check of a query can rule out every write"
_UNCHECKED = f"this account's privileges could not be checked. {_REMEDY}"

# Returns two Booleans: whether the account may write, and whether it may create files. It considers every role that
# the account can assume, and a superuser is a member of all roles. The values of `relkind` are tables, partitioned
# tables, views and foreign tables.
_POSTGRESQL = """
WITH roles AS (SELECT oid, rolname, rolsuper FROM pg_roles WHERE pg_has_role(session_user, oid, 'MEMBER')),
schemas AS (SELECT oid FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema')
SELECT
    EXISTS (SELECT 1 FROM roles, schemas WHERE has_schema_privilege(roles.oid, schemas.oid, 'CREATE'))
    OR EXISTS (SELECT 1 FROM roles WHERE has_database_privilege(oid, current_database(), 'CREATE'))
    OR EXISTS (
        SELECT 1 FROM roles, pg_class JOIN schemas ON schemas.oid = relnamespace
        WHERE relkind IN ('r', 'p', 'v', 'f') AND (
            has_table_privilege(roles.oid, pg_class.oid, 'DELETE, TRUNCATE')
            OR has_any_column_privilege(roles.oid, pg_class.oid, 'INSERT, UPDATE')
        )
    ),
    EXISTS (SELECT 1 FROM roles WHERE rolsuper OR rolname IN ('pg_write_server_files', 'pg_execute_server_program'))
"""
_MYSQL_GRANT = re.compile(r"GRANT (?P<privileges>.+?) ON (?P<scope>\S+)")
_MYSQL_WRITES = {
    "ALL PRIVILEGES",
    "SUPER",
    "DELETE",
    "DELETE HISTORY",
    "INSERT",
    "UPDATE",
    "ALTER",
    "ALTER ROUTINE",
    "CREATE",
    "CREATE ROUTINE",
    "CREATE VIEW",
    "DROP",
    "EVENT",
    "INDEX",
    "TRIGGER",
}


def warn_of_privileges(connection: Connection) -> list[str]:
    """Return a warning if the account may write or create files.

    Call this after the user's query, because a failed check can abort the transaction.
    """
    dialect = connection.dialect.name
    try:
        if dialect == "postgresql":
            may_write, may_create_files = connection.exec_driver_sql(_POSTGRESQL).one()
        elif dialect in MYSQL_DIALECTS:
            may_write, may_create_files = _read_mysql_grants(connection)
        elif dialect == "oracle":
            return [_UNCHECKED]
        else:
            # SQLite and DuckDB have no accounts. For the remaining databases, `fedbucket extract` already asks for a
            # read-only account, because it cannot open a read-only transaction on them.
            return []
    except DBAPIError:  # another kind of server that uses this protocol may not support these statements
        return [_UNCHECKED]
    actions = []
    if may_write:
        actions.append("change the database")
    if may_create_files:
        actions.append("create files on the server")
    if not actions:
        return []
    return [f"this account may {' and '.join(actions)}. {_REMEDY}"]


def _read_mysql_grants(connection: Connection) -> tuple[bool, bool]:
    """Return whether the account, with its active roles, may write, and whether it may create files."""
    granted: set[str] = set()
    for line in connection.exec_driver_sql("SHOW GRANTS").scalars():
        grant = _MYSQL_GRANT.match(line)
        if grant is None:
            continue  # it grants a role, whose privileges have lines of their own
        without_columns = re.sub(r" \(.*?\)", "", grant["privileges"])  # "UPDATE (a, b)" becomes "UPDATE"
        granted.update(without_columns.split(", "))
        if without_columns == "ALL PRIVILEGES" and grant["scope"] == "*.*":
            granted.add("FILE")  # FILE is a server-wide privilege, so only a grant on *.* includes it
    return bool(granted & _MYSQL_WRITES), "FILE" in granted
