"""The command that records two versions and prints their differences."""

import sys
from pathlib import Path

import click

from tests.reference.comparison import compare_recordings, format_differences
from tests.reference.scenarios import SCENARIOS
from tests.reference.versions import ROOT, record_commit, record_working_tree


class Command(click.Command):
    """A command whose `--only` takes all words up to the next option."""

    def parse_args(self, context, args):
        # Rewrite `--only a b` as `--only a --only b`, which is the form that click accepts.
        words = []
        option = None
        for word in args:
            if word.startswith("-"):
                option = word
            elif option == "--only" and words[-1] != "--only":
                words.append("--only")
            words.append(word)
        return super().parse_args(context, words)


@click.command(cls=Command)
@click.argument("base", required=False)
@click.argument("other", required=False)
@click.option("--only", multiple=True, type=click.Choice(list(SCENARIOS)), metavar="NAME…", help="Run these scenarios.")
@click.option("--list", "list_names", is_flag=True, help="List the scenarios.")
@click.option("--cache", type=Path, default=ROOT / ".cache/reference", help="The folder for recordings of commits.")
def main(base, other, only, list_names, cache):
    """Compare the outputs of the commit BASE with those of OTHER, by default the working tree.

    Exits with 1 if a model, update, digest, JSON value or exit status differs, or if a scenario fails.
    Differences in text are printed for you to read.
    """
    if list_names:
        click.echo("\n".join(SCENARIOS))
        return
    if base is None:
        raise click.UsageError("expected the commit BASE")
    names = [name for name in SCENARIOS if not only or name in only]
    before = record_commit(base, names, cache.resolve())
    after = record_commit(other, names, cache.resolve()) if other else record_working_tree(names)
    differences = compare_recordings(before, after, names)
    click.echo(f"Recordings: {before} and {after}")
    click.echo(format_differences(differences))
    has_different_data = any(not difference.is_text for difference in differences)
    sys.exit(1 if has_different_data else 0)


if __name__ == "__main__":
    main()
