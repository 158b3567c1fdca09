"""The command line. Each command has one module in a subpackage, and one row in `SUMMARIES`."""

import atexit
import gc
import os
from collections.abc import Mapping
from contextlib import suppress
from difflib import get_close_matches
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import click
from click.shell_completion import CompletionItem

from fedbucket._version import __version__
from fedbucket.protocol import system
from fedbucket.scratch import delete_abandoned, scratch_root
from fedbucket.ui.cli.new_overview import make_help_command
from fedbucket.ui.cli.signals import unwinding_on_signals

SUMMARIES: Mapping[str, Mapping[str, str]] = {
    "Start here": {
        "new": "Create a study from tables, images, texts or your own model.",
        "run": "Run a study and all its sites on this machine.",
        "report": "Write the HTML report of a run.",
        "predict": "Score the rows of a table with a trained table model.",
    },
    "Prepare a study on this machine": {
        "settings": "Print the full settings and their SHA-256.",
        "statistics": "Compute histograms, ranges and a baseline table.",
        "emulate": "Run a study in a local cloud, and print its events.",
        "bridge flower": "Wrap a Flower ClientApp as a task.",
    },
    "Use the results": {
        "compare": "Compare the settings, results and ε of several runs.",
        "export": "Export results for a paper or a tracker, or the model.",
        "verify": "Recompute every round and compare the models.",
    },
    "Coordinate a study": {
        "invite": "Create a consortium and write its invitation.",
        "admit": "Admit members to a consortium, or remove them.",
        "tables": "List the members' tables, their sizes and their columns.",
        "sheet": "Write the approval sheet of a draft, for an ethics board.",
        "start": "Start a study, or propose it to a consortium.",
        "status": "Show who has approved or answered, and who holds up the round.",
        "watch": "Follow sites, metrics and ε until the run ends.",
        "studies": "List studies with their state and result.",
        "stop": "End a running study early.",
        "parent run": "Run the aggregator without cloud functions.",
        "prune": "Delete the updates of closed rounds, and a consortium's old heartbeats.",
    },
    "Take part in a study as a site": {
        "join": "Join a consortium and write your card.",
        "extract": "Make a table from your own database.",
        "offer": "Offer a further table to a consortium, or list your tables.",
        "check": "Check your data and the task before training.",
        "console": "Propose, approve, follow and use studies in a browser.",
        "approve": "Review a consortium's study, and approve or decline it.",
        "withdraw": "Leave a study that you approved.",
        "keygen": "Generate a site's key for secure aggregation.",
        "client run": "Take part in all agreed studies from this machine.",
        "client fetch": "Wait for the next global model, and write it to a file.",
        "client submit": "Upload the weights that your own code has trained.",
        "client job": "Answer rounds as a container job, while a study progresses.",
        "client evaluate": "Evaluate the global model on your held-out rows.",
        "client personalize": "Adapt the global model to your own rows.",
        "client prune": "Delete the site's copies of old updates, embeddings and checkpoints.",
    },
    "Manage differential privacy": {
        "privacy open": "Create the privacy ledger of a data set.",
        "privacy ledger": "Show the privacy budget spent and remaining.",
        "privacy restore": "Charge the studies that a restored ledger has lost.",
        "privacy calibrate": "Compute the noise needed for a given ε and δ.",
        "privacy audit": "Test a privacy claim empirically.",
    },
    "Deploy to a cloud": {
        "package": "Build the cloud functions as deployable zips.",
        "doctor": "Diagnose a deployment.",
        "cost": "Estimate the cloud cost of a round and of an idle month.",
    },
}
"""The commands under each heading of `--help`, each with the first line of its help.

The lines are repeated here so that `--help` need not import the commands' modules.
"""

ROLES: Mapping[str, Mapping[str, str]] = {
    role: {name: name.replace(" ", "_") for name in summaries} for role, summaries in SUMMARIES.items()
}
"""The commands under each heading of `--help`, each mapped to the name of the module that defines it."""

COMMANDS: Mapping[str, str] = {name: module for commands in ROLES.values() for name, module in commands.items()}

GROUPS: Mapping[str, str] = {
    "bridge": "Wrap code written for another framework as a task.",
    "client": "Take part in studies as one site.",
    "parent": "Coordinate studies without cloud functions.",
    "privacy": "Manage privacy ledgers, calibrate noise and audit a mechanism.",
}
_COMMAND_FOLDERS = ("study", "output", "consortium", "client", "privacy", "operate")
# These commands refuse to start under torchrun, where every rank would repeat them. Others, such as `client fetch`,
# stay allowed, because a training script may call them from one of its ranks.
_REFUSED_UNDER_TORCHRUN = ("run", "emulate", "statistics", "parent run", "client run", "client personalize")
_EXIT_LIKE_CTRL_C = ("run", "emulate", "extract", "console")  # these treat SIGTERM and SIGHUP as Ctrl-C
_MIN_SIMILARITY = 0.65  # between a mistyped command and a suggestion, as difflib measures it


class Commands(click.Group):
    """A group of commands that begin with the same words, such as `client`. A command is imported only when needed.

    Args:
        before: the shared words, each followed by a space; empty for the top-level group.
    """

    def __init__(self, before: str = "", **options: object) -> None:
        super().__init__(**options)  # type: ignore[arg-type]
        self._prefix = before

    def main(self, *arguments: Any, **options: Any) -> Any:
        """Run the command line. The output's encoding is set first, because even the help has Greek letters."""
        system.use_unicode_output()
        return super().main(*arguments, **options)

    def list_commands(self, context: click.Context) -> list[str]:
        """Return the names of this group's commands and subgroups, sorted."""
        remainders = {name.removeprefix(self._prefix) for name in COMMANDS if name.startswith(self._prefix)}
        return sorted({remainder.partition(" ")[0] for remainder in remainders})

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        """Return the command, or the group of commands, of that name."""
        words = f"{self._prefix}{name}"
        if words in GROUPS:
            return Commands(f"{words} ", name=name, help=GROUPS[words])
        if words not in COMMANDS:
            return None
        return load_command(words)

    def resolve_command(
        self, context: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve the next word as click does, but suggest the nearest commands for an unknown one."""
        name = args[0]
        if self._prefix + name == "new" and args[1:] in (["--help"], ["-h"]):
            return name, make_help_command(), args[1:]
        is_unknown = not name.startswith("-") and name not in self.list_commands(context)
        # click sets `resilient_parsing` during shell completion, which must not fail.
        if is_unknown and not context.resilient_parsing:
            message = f"No such command {name!r}."
            suggestions = [f"`fedbucket {command}`" for command in find_nearest_commands(self._prefix, name)]
            if suggestions:
                message += f" Did you mean {' or '.join(suggestions)}?"
            context.fail(message)

        has_several_ranks = "TORCHELASTIC_RUN_ID" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1"
        if has_several_ranks and self._prefix + name in _REFUSED_UNDER_TORCHRUN:
            raise click.ClickException(
                f"every rank of torchrun would repeat `fedbucket {self._prefix}{name}`, so it was not started. Run it "
                "without torchrun. Only `fedbucket client job` divides its work among ranks"
            )
        return super().resolve_command(context, args)

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by role, with summaries that wrap instead of being cut off."""
        short_names = [name.removeprefix(self._prefix) for name in COMMANDS if name.startswith(self._prefix)]
        width = max(map(len, short_names))
        for role, summaries in SUMMARIES.items():
            rows = [
                (name.removeprefix(self._prefix).ljust(width), summary)
                for name, summary in summaries.items()
                if name.startswith(self._prefix)
            ]
            if rows:
                with formatter.section("Commands" if self._prefix else role):
                    formatter.write_dl(rows)

    def shell_complete(self, context: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the next word or an option, without importing the commands."""
        summaries = dict(GROUPS)
        for commands in SUMMARIES.values():
            summaries.update(commands)
        names = [name for name in self.list_commands(context) if name.startswith(incomplete)]
        words = [CompletionItem(name, help=summaries[self._prefix + name]) for name in names]
        # `super()` would import the matching commands. The method of `click.Command` completes only the options.
        options = click.Command.shell_complete(self, context, incomplete)
        return words + options


def load_command(name: str) -> click.Command:
    """Import the module of a command in `COMMANDS`, and return the command."""
    candidates = [f"{__name__}.{folder}.{COMMANDS[name]}" for folder in _COMMAND_FOLDERS]
    (module_name,) = [candidate for candidate in candidates if find_spec(candidate) is not None]
    command: click.Command = import_module(module_name).command
    return command


def find_nearest_commands(before: str, typed: str) -> list[str]:
    """Return the commands whose last word is closest to `typed`. A command in the group `before` is preferred."""
    last_words = {}
    for name in [*COMMANDS, *GROUPS]:
        _group, _, last_word = name.rpartition(" ")
        last_words[name] = last_word
    closest = get_close_matches(typed.lower(), set(last_words.values()), n=1, cutoff=_MIN_SIMILARITY)
    if not closest:
        return []
    same_group = before + closest[0]
    if same_group in last_words:
        return [same_group]
    return [name for name, word in last_words.items() if word == closest[0]]


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(__version__)
@click.pass_context
def main(context: click.Context) -> None:
    """Serverless federated learning with differential privacy.

    Try a private study on this machine, with one table per site:

    \b
      fedbucket new study --from a.csv b.csv c.csv --target COLUMN
      fedbucket run study/federation.toml

    Without tables, `fedbucket new study` writes a private PyTorch example.

    Commands and settings call a site "client", the coordinator "parent", and a study "federation".
    """
    atexit.register(gc.freeze)  # skips a slow last garbage collection of PyTorch's objects
    exits_like_ctrl_c = context.invoked_subcommand in _EXIT_LIKE_CTRL_C
    context.with_resource(unwinding_on_signals(exits_like_ctrl_c))
    _delete_abandoned_copies()
    context.call_on_close(_delete_abandoned_copies)  # this command's child processes may leave scratch files too


def _delete_abandoned_copies() -> None:
    """Delete the scratch copies of data that dead processes have left behind."""
    with suppress(FileNotFoundError):  # a read-only container has no temporary folder
        delete_abandoned(scratch_root())
