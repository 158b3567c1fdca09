"""`fedbucket new`."""

import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import click

from fedbucket.commands.terminal import TABLE, plain_errors
from fedbucket.exchange.visible import visible
from fedbucket.scaffold import new_federation
from fedbucket.scaffold.deployed import deployed_federation
from fedbucket.scaffold.templates import TEMPLATES
from fedbucket.scaffold.trial import federation_from
from fedbucket.tables.progress import show_reading
from fedbucket.tables.proposal import FEWEST_PERSONS, Proposal
from fedbucket.wording import count


@click.command(name="new")
@click.argument("path", type=click.Path(path_type=Path), metavar="NAME")
@click.option(
    "--deployed",
    "cards",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="CARDS",
    help="Write deployment settings from a folder of client cards (ID.json).",
)
@click.option(
    "--template",
    type=click.Choice(list(TEMPLATES)),
    help="Start from a PyTorch task for images or text, or from scikit-learn.",
)
@click.option("--from", "first", type=TABLE, metavar="TABLE…", help="Files, folders or bucket URLs, one per client.")
@click.argument("others", type=TABLE, nargs=-1, metavar="[TABLE]...")
@click.option(
    "--target", metavar="COLUMN", help="With --from: column to predict  [default: `target`, or the last column]"
)
@click.option(
    "--model",
    type=click.Choice(["additive", "logistic", "linear", "mlp"]),
    help="With --from: the kind of model. All but the first need PyTorch.  [default: additive]",
)
@click.option(
    "--person",
    metavar="COLUMN",
    help="With --from: the column that identifies a person; '' for none.  [default: detected]",
)
def command(
    path: Path,
    cards: Path | None,
    template: str | None,
    first: Path | str | None,
    others: tuple[Path | str, ...],
    target: str | None,
    model: str | None = None,
    person: str | None = None,
) -> None:
    """Create a federation folder.

    The folder NAME is ready to run: on synthetic data, or on your own tables with `fedbucket new NAME --from a.csv
    b.csv`. The tables are read on this machine to propose a schema, and are not copied.
    """
    if (others or target or model or person) and first is None:
        raise click.UsageError("expected tables behind --from: fedbucket new NAME --from a.csv b.csv")
    if sum(each is not None for each in (first, cards, template)) > 1:
        raise click.UsageError("expected one of --from, --template and --deployed")
    with plain_errors(), show_reading(sys.stderr):
        if first is not None:
            files, proposal = federation_from(path, [first, *others], target, model, person)
            click.echo(visible("\n".join([*map(str, files), "", *_told(path / "federation.toml", proposal)])))
            return
        if cards is not None:
            settings = deployed_federation(path, cards)
            click.echo(f"{settings}\n\nnext: read and change it, then send it to the clients")
            return
        chosen = TEMPLATES[template] if template else None
        for written in new_federation(path, chosen):
            click.echo(written)
        if chosen and chosen.needs:
            click.echo(f"\nits task needs more: {chosen.needs}")
        click.echo(f"\nnext: fedbucket run {shlex.quote(str(path / 'federation.toml'))}")


def _told(settings: Path, proposal: Proposal) -> Iterator[str]:
    """Yield what a person should know of a proposal, and what to do next."""
    table = proposal.table
    yield f"learns {table.target!r} ({table.task}) from {len(table.features)} columns, with the {table.model} model"
    yield from _persons_in_words(proposal)
    for name, levels in proposal.rare_levels.items():
        yield f"leaves out {count(levels, 'value')} of {name!r} that fewer than {FEWEST_PERSONS} persons have"
    if proposal.rare:
        named = ", ".join(map(repr, proposal.rare))
        yield f"leaves out the rows with {named} as {table.target!r}: so few could be recognised by it"
    if proposal.unknown:
        yield f"leaves out {count(proposal.unknown, 'row')} that do not say {table.target!r}"
    for name, reason in proposal.doubtful.items():
        yield f"look at {name!r}: it {reason}"
    for name, reason in proposal.ignored.items():
        yield f"leaves out {name!r}: it {reason}"
    if table.learned:
        yield (
            "\nranges and levels come from these data; before others see them, agree on public ones, or take noised "
            "ones:"
        )
        yield f"fedbucket statistics {shlex.quote(str(settings))}"
    else:
        yield f"\nThe column names and categories in {settings} come from these files."
        yield "Every party will see them, and ε does not cover them: review them first."
    yield f"\nnext: fedbucket run {shlex.quote(str(settings))}"


def _persons_in_words(proposal: Proposal) -> Iterator[str]:
    """Yield how the rows belong to persons, and what that means for ε."""
    if (persons := proposal.persons) is None:
        yield "found no column that identifies a person, so ε protects one row; name one with --person"
        return
    found = f"{persons.column!r} identifies {persons.count} persons"
    if proposal.table.person is None:
        yield f"{found} with one row each"
        return
    yield f"{found}, with {persons.rows / max(persons.count, 1):.3g} rows on average and up to {persons.most_rows} rows"
    if proposal.table.uses_sums:
        yield 'ε protects all rows of a person together (unit = "person")'
    else:
        yield "warning: with this model ε protects one row only; the additive model protects a person"
