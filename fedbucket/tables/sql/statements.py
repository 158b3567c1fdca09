"""Check that the SQL of `fedbucket extract` is a single query that only reads, before it is sent to the database.

SQLGlot only tokenizes the text and does not parse it, so syntax that SQLGlot does not know keeps working. A *word* is
any token, including punctuation. The check cannot see whether a called function writes, so the real protection is a
database account that may only read.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import NoReturn

from sqlglot import Dialect
from sqlglot.errors import TokenError

from fedbucket.protocol.errors import FedbucketError

_MAX_SHOWN_CHARACTERS = 30  # an error quotes at most this much of a token
_SQLGLOT_NAMES = {"postgresql": "postgres", "mariadb": "mysql", "mssql": "tsql", "awsathena": "trino"}
_QUERIES = {"SELECT", "WITH", "VALUES", "TABLE"}  # the keywords that can start a query
_DUCKDB_QUERIES = {"FROM", "PIVOT", "UNPIVOT"}
_WRITES = {"INSERT", "UPDATE", "DELETE", "MERGE", "REPLACE"}
_SET_OPERATORS = {"UNION", "ALL", "EXCEPT", "INTERSECT"}  # ALL is the last word of UNION ALL
_DESCRIBE_KEYWORDS = {"DESCRIBE", "DESC", "SHOW", "SUMMARIZE"}  # DuckDB takes them as subqueries
_SUBQUERIES = _QUERIES | _DUCKDB_QUERIES | _DESCRIBE_KEYWORDS | {"PIVOT_WIDER", "PIVOT_LONGER"}
_BEFORE_STATEMENT = {"", ";", "("}  # a statement can start after these tokens; "" is the start of the text
_BEFORE_NAME = {".", "@", "AS", ",", "WITH", "RECURSIVE"}  # after these tokens, a word is a name and not a keyword
# These change the session, write a file, or run a statement that this check cannot read.
_REFUSED_FUNCTIONS = {
    "SET_CONFIG",
    "LO_EXPORT",
    "PG_FILE_WRITE",
    "DBLINK_EXEC",
    "ENABLE_LOGGING",
    "ENABLE_PROFILING",
    "CREATE_EXTERNAL_RESOURCE",
    "DESTROY_EXTERNAL_RESOURCE",
    "JSON_EXECUTE_SERIALIZED_SQL",
    "POSTGRES_EXECUTE",
    "MYSQL_EXECUTE",
}
# SQL Server needs no semicolon between statements. These keywords start a statement. They are reserved, so they cannot
# be a column's name.
_TSQL_STATEMENTS = re.compile(
    "ALTER|BACKUP|BEGIN|CHECKPOINT|COMMIT|CREATE|DBCC|DECLARE|DELETE|DENY|DROP|EXEC|EXECUTE|GRANT|IF|INSERT|KILL|"
    "RECONFIGURE|RESTORE|REVOKE|ROLLBACK|SET|SHUTDOWN|TRIGGER|TRUNCATE|UPDATE|UPDATETEXT|WHILE|WRITETEXT"
)
_PLAIN_STRING = re.compile(r"'(?P<quotes>.*)'|\$\$(?P<dollars>.+)\$\$", re.DOTALL)
_DUCKDB_SPACES = re.compile(r"[\u200b-\u200f\u2060\ufeff]")  # invisible; SQLGlot takes them for letters
_EXECUTABLE_COMMENT = re.compile(r"/\*M?!")  # MySQL and MariaDB run the SQL in such a comment
_NUMBER_LITERAL = r"\d[\d.]*(?:E[+-]?\d+)?"  # such as 1.0 or 2E-3
_BEFORE_LETTER = "(?=[A-Z])"
_ATTACHED_NUMBER = re.compile(f"^{_NUMBER_LITERAL}{_BEFORE_LETTER}")  # servers read `1.0INTO` as two tokens


@dataclass(frozen=True)
class _Word:
    """One token of a query.

    Attributes:
        text: the token in upper case, with any quotes, so that neither a string nor a quoted name equals a keyword.
        previous: the text of the token before it, or "" at the start.
    """

    text: str
    previous: str
    line: int
    depth: int  # the number of open parentheses around it; a parenthesis does not count its own pair


def require_one_query(text: str, backend: str, quoting: Mapping[str, list[str]]) -> None:
    """Raise FedbucketError unless the text is one statement that only reads.

    Args:
        backend: SQLAlchemy's name of the database.
        quoting: overrides of the tokenizer's settings, if the session has unusual quoting rules. See `read_quoting`.

    Example:
        `require_one_query("SELECT 1; COMMIT", "postgresql", {})` raises an error that names COMMIT and its line.
    """
    words = [word for word in _tokenize(text, backend, quoting) if word.text != ";"]
    if not words:
        raise FedbucketError("expected one SELECT statement, got none")
    for word in words[1:]:  # the semicolons are removed, but `previous` still records them
        if word.previous == ";":
            _refuse(word.line, f"a second statement ({word.text[:_MAX_SHOWN_CHARACTERS]})")
    _require_reading_statement(words, backend)
    if backend == "duckdb":
        for inner in _list_quoted_queries(words):
            require_one_query(inner, backend, quoting)
    if backend == "mssql":
        further = _find_tsql_statements(words)
        if further:
            _refuse(further[0].line, f"a second statement ({further[0].text})")


def _require_reading_statement(words: Sequence[_Word], backend: str) -> None:
    query_keywords = _QUERIES
    if backend == "duckdb":
        query_keywords = _QUERIES | _DUCKDB_QUERIES
    first = _skip_parentheses(words, 0)
    if first.text not in query_keywords:
        _refuse(first.line, first.text[:_MAX_SHOWN_CHARACTERS])
    writes = [*_find_writes(words, query_keywords, backend), *_find_output_files(words), *_find_refused_calls(words)]
    if writes:
        _refuse(writes[0].line, writes[0].text)
    # `_find_writes` knows only some writing keywords. So also require that every part of a WITH clause is a query.
    for word in _list_statements_in_withs(words):
        if word.text not in _SUBQUERIES:
            _refuse(word.line, word.text[:_MAX_SHOWN_CHARACTERS])


def _skip_parentheses(words: Sequence[_Word], start: int) -> _Word:
    """Return the first word from `start` on that is not "("; if there is none, the word at `start`."""
    for word in islice(words, start, None):
        if word.text != "(":
            return word
    return words[start]


def _refuse(line: int, actual: str) -> NoReturn:
    raise FedbucketError(
        f"line {line} of the query: expected one SELECT statement that only reads, got {actual}. The query was not "
        "sent. Remove that part, and write intermediate tables as WITH name AS (SELECT …)"
    )


def _tokenize(text: str, backend: str, quoting: Mapping[str, list[str]]) -> Iterator[_Word]:
    """Yield a query's tokens; raise FedbucketError for an unclosed quote or comment, or an executable comment."""
    dialect_name = _SQLGLOT_NAMES.get(backend, backend)
    dialect = Dialect.get(dialect_name) or Dialect
    # Clear COMMANDS, because SQLGlot would make the whole rest of a statement after such a keyword one token.
    tokenizer_class = type("SessionTokenizer", (dialect.tokenizer_class,), {"COMMANDS": set(), **quoting})
    if backend == "duckdb":
        text = _DUCKDB_SPACES.sub(" ", text)
    text += "\n;"  # comments are searched for in the gap before each token, so a final comment needs a token after it
    try:
        tokens = tokenizer_class(dialect=dialect()).tokenize(text)
    except TokenError as error:
        raise FedbucketError(
            f"the query was not sent: check that its quotes and comments are closed ({error})"
        ) from None
    previous = ""
    depth = 0
    end = 0  # the position in `text` just after the last token read
    for token in tokens:
        comment = _EXECUTABLE_COMMENT.search(text, end, token.start)
        if comment and dialect_name == "mysql":
            line = text.count("\n", 0, comment.start()) + 1
            _refuse(line, f"a comment that the server executes ({comment[0]})")
        end = token.end + 1  # `token.end` is inclusive
        word = text[token.start : end].upper()
        number = _ATTACHED_NUMBER.match(word)
        if number:
            yield _Word(number[0], previous, token.line, depth)
            previous = number[0]
            word = word[number.end() :]
        if word == ")":
            depth -= 1
        yield _Word(word, previous, token.line, depth)
        if word == "(":
            depth += 1
        previous = word


def _find_writes(words: Sequence[_Word], query_keywords: set[str], backend: str) -> Iterator[_Word]:
    """Yield the keywords that write in a statement that starts like a query, as in SELECT … INTO or WITH … DELETE.

    A keyword counts only in certain positions, since UPDATE can also name a column, and REPLACE a function.
    """
    open_withs: set[int] = set()  # the depths of WITH clauses whose main statement has not started
    for index, word in enumerate(words):
        is_name = word.previous in _BEFORE_NAME
        if word.text == "WITH" and word.previous in _BEFORE_STATEMENT:
            open_withs.add(word.depth)
        elif word.text == ")":
            open_withs.discard(word.depth + 1)  # any WITH clause inside these parentheses has ended
        elif is_name:
            continue
        # ORDER BY also shows that the main statement has started, as in `WITH … (SELECT …) ORDER BY …`.
        elif word.text in query_keywords or word.text == "ORDER BY":
            open_withs.discard(word.depth)
        elif word.text == "INTO" and backend != "duckdb":  # DuckDB has UNPIVOT … INTO, and no SELECT … INTO
            yield word
        elif word.text in _WRITES:
            # For example, the DELETE in `WITH name AS (DELETE …)`, or in Db2's `FROM OLD TABLE (DELETE …)`.
            second_previous = words[index - 1].previous
            starts_subquery = word.previous == "(" and second_previous in ("AS", "MATERIALIZED", "TABLE")
            starts_main_statement = word.depth in open_withs
            if starts_subquery or starts_main_statement:
                yield word


def _find_output_files(words: Sequence[_Word]) -> Iterator[_Word]:
    """Yield each word that ends in INTO and precedes MySQL's OUTFILE or DUMPFILE.

    A word need not equal INTO, because the server splits some texts that SQLGlot reads as one token.
    """
    for word, following in pairwise(words):
        if word.text.endswith("INTO") and following.text in ("OUTFILE", "DUMPFILE"):
            yield word


def _find_refused_calls(words: Sequence[_Word]) -> Iterator[_Word]:
    """Yield the calls of `_REFUSED_FUNCTIONS`, and of functions whose names are written with escapes, as U&"…"."""
    for word, following in pairwise(words):
        # Some versions of SQLGlot split U&"…" into several tokens.
        follows_ampersand = (word.previous + word.text).startswith('&"')  # the tokens U, & and "…"
        is_escaped = follows_ampersand or word.text.startswith('U&"')
        is_refused = is_escaped or word.text.strip('"`') in _REFUSED_FUNCTIONS
        if is_refused and following.text in ("(", "UESCAPE"):  # UESCAPE can stand between U&"…" and "("
            yield word


def _list_statements_in_withs(words: Sequence[_Word]) -> Iterator[_Word]:
    """Yield the first word of each subquery in a WITH clause, and of the main statement after the clause."""
    for index, word in enumerate(words):
        if word.text == "WITH" and word.previous in _BEFORE_STATEMENT | _DESCRIBE_KEYWORDS:
            for start in _locate_statements(words, index):
                yield _skip_parentheses(words, start)


def _locate_statements(words: Sequence[_Word], start: int) -> Iterator[int]:
    """Yield the positions of the subqueries in the WITH clause at `start`, and then its main statement's position."""
    depth = words[start].depth
    follows_subquery = False  # whether the previous item at this depth was the subquery of `name AS (…)`
    for index in range(start + 1, len(words)):
        word = words[index]
        if word.depth < depth:
            return
        if word.depth > depth or word.text == ")":
            continue
        if follows_subquery:  # a comma, or a recursive query's SEARCH or CYCLE option, continues the WITH clause
            is_main = word.text not in (",", "SEARCH", "CYCLE")
        else:  # after an option, as in `CYCLE x SET c USING p SELECT …`, only a keyword marks the main statement
            is_main = word.text in _QUERIES and word.previous not in _BEFORE_NAME
        if is_main:
            yield index
            return
        follows_subquery = word.text == "(" and word.previous in ("AS", "MATERIALIZED")
        if follows_subquery:
            yield index


def _list_quoted_queries(words: Sequence[_Word]) -> Iterator[str]:
    """Yield the SQL that DuckDB's query() would run; raises FedbucketError unless it is one plain string."""
    for index, (word, following) in enumerate(pairwise(words)):
        looks_like_call = word.text.strip('"') == "QUERY" and following.text == "("
        # After AS or ")", `query(…)` is a table's alias with its column names, and not a call.
        if not looks_like_call or word.previous in ("AS", ")"):
            continue
        arguments = []
        for inner in words[index + 2 :]:  # skip "query" and "("
            if inner.depth <= word.depth:
                break
            arguments.append(inner.text)
        closing = index + 2 + len(arguments)  # the index of ")"
        next_two_words = [later.text for later in words[closing + 1 : closing + 3]]
        if next_two_words in (["AS", "("], ["AS", "NOT"]) or word.previous in ("WITH", "RECURSIVE"):
            continue  # not a call, but a table's name, as in `WITH query(a, b) AS [NOT MATERIALIZED] (…)`
        string = None
        if len(arguments) == 1:
            string = _PLAIN_STRING.fullmatch(arguments[0])
        if string is None:
            _refuse(word.line, "query() of anything but one plain string")
        yield string["dollars"] or string["quotes"].replace("''", "'")


def _find_tsql_statements(words: Sequence[_Word]) -> list[_Word]:
    """Return the words that start a further statement in SQL Server."""
    # After "@" or "#", a word names a variable or a temporary table.
    keywords = [word for word in words if _TSQL_STATEMENTS.fullmatch(word.text) and word.previous not in ("@", "#")]
    selects = [word for word in words if word.text == "SELECT" and word.depth == 0]
    further_selects = [word for word in selects[1:] if word.previous not in _SET_OPERATORS]
    return keywords + further_selects
