"""`fedbucket tables`."""

from collections.abc import Iterator
from typing import Any

import click

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.shell import format_command
from fedbucket.protocol.stores import open_store
from fedbucket.studies.members.membership import find_consortium
from fedbucket.studies.members.shared_tables import (
    SharedTable,
    find_shared_table,
    list_shared_tables,
    warn_of_unknown_codes,
)
from fedbucket.tables.dictionaries.comparison import align_columns, list_differences, merge_entries
from fedbucket.tables.dictionaries.publication import describe_column, list_published_codes, list_published_columns
from fedbucket.ui.cli.brief import echo_lines, format_notices, wrap
from fedbucket.ui.cli.naming import default_to_deployed_bucket
from fedbucket.ui.cli.terminal import format_readable_json, plain_errors
from fedbucket.wording import series


@click.command(name="tables")
@click.option(
    "--parent",
    callback=default_to_deployed_bucket,
    metavar="URL",
    help="The shared bucket  [default: the one in cloud/]",
)
@click.option("--consortium", metavar="NAME", help="The consortium, if the bucket holds several.")
@click.option("--table", "label", metavar="NAME", help="Only the table that is offered under this name.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON, with each member's own columns.")
def command(parent: str, consortium: str | None, label: str | None, as_json: bool) -> None:
    """List the members' tables, their sizes and their columns.

    Lists the tables that the members joined with, and those that they have offered. The columns come from the
    dictionaries that members publish with `join --dictionary` or `offer --dictionary`. Below a column stands where
    the members differ. Nothing is charged.
    """
    with plain_errors("secure"):
        store = open_store(parent)
        members = find_consortium(store, consortium)
        try:
            tables = [find_shared_table(store, members, label)] if label else list_shared_tables(store, members)
        except RequestError as error:
            raise click.UsageError(f"--table: {error.problem}") from error
    if as_json:
        content = {"consortium": members.consortium, "tables": [_to_json(table) for table in tables]}
        click.echo(format_readable_json(content))
        return
    if not members.members:
        click.echo(f"{members.consortium} has no members yet: add them with `fedbucket admit`")
        return
    for table in tables:
        echo_lines([*_format_table(table), ""])
    described = next((table for table in tables if table.dictionaries), None)
    if described is not None:
        words = ["fedbucket", "new", "NAME", "--dictionary", parent, "--target", "COLUMN"]
        words += ["--consortium", consortium] if consortium else []
        words += ["--table", described.name] if described.name else []
        echo_lines(format_command("next: ", words))


def _format_table(table: SharedTable) -> Iterator[str]:
    yield f"Offered as {table.name!r}" if table.name else "The tables that the members joined with"
    yield from wrap("Declared: " + "; ".join(_describe_size(table, member) for member in table.examples), "  ")
    if table.undescribed:
        yield from wrap(f"No dictionary from {series(table.undescribed)}: `{table.publish_command}` sends one.", "  ")
    yield from format_notices(list(warn_of_unknown_codes(table.without_codes)))
    for name, entries in align_columns(table.dictionaries).items():
        yield from wrap(f"{name!r}: {describe_column(merge_entries(name, list(entries.values())))}", "  ")
        for difference in list_differences(entries, list(table.dictionaries)):
            yield from wrap(f"differs: it {difference}", "      ")


def _describe_size(table: SharedTable, member: str) -> str:
    examples = table.examples[member]
    if examples is None:
        return f"{member} no size"
    unit = "rows" if table.name else "examples"  # a card counts the training rows or persons of the invitation's draft
    persons = f" of {table.persons[member]:,} persons" if member in table.persons else ""
    return f"{member} {examples:,} {unit}{persons}"


def _to_json(table: SharedTable) -> dict[str, Any]:
    members = {}
    for member, examples in table.examples.items():
        dictionary = table.dictionaries.get(member)
        columns = None
        codes = None
        if dictionary is not None:
            published = list_published_columns(dictionary, dictionary.person)
            columns = [column.model_dump(mode="json") for column in published]
        if dictionary is not None and dictionary.has_codes:
            codes = [coded.model_dump(mode="json") for coded in list_published_codes(dictionary, dictionary.person)]
        members[member] = {
            "examples": examples,
            "persons": table.persons.get(member),
            "columns": columns,
            "codes": codes,
        }
    differences = {}
    for name, entries in align_columns(table.dictionaries).items():
        differences[name] = list(list_differences(entries, list(table.dictionaries)))
    return {"table": table.name, "members": members, "differences": {k: v for k, v in differences.items() if v}}
