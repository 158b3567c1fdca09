"""The command line: a file a command, listed in one table."""

import atexit
import gc
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from difflib import get_close_matches
from importlib import import_module

import click

from fedbucket import __version__
from fedbucket.commands.signals import unwinding_on_signals
from fedbucket.tables.blocks.scratch import delete_abandoned, scratch_root

ROLES: Mapping[str, Mapping[str, str]] = {
    "Set up a federation and run it on this machine": {
        "new": "new",
        "settings": "settings",
        "statistics": "statistics",
        "run": "run",
        "emulate": "emulate",
        "bridge flower": "bridge_flower",
    },
    "Use the results": {
        "predict": "predict",
        "report": "report",
        "compare": "compare",
        "export": "export",
        "verify": "verify",
    },
    "Coordinate a federation (parent)": {
        "invite": "invite",
        "admit": "admit",
        "sheet": "sheet",
        "start": "start",
        "status": "status",
        "watch": "watch",
        "studies": "studies",
        "stop": "stop",
        "parent run": "parent_run",
        "prune": "prune",
    },
    "Take part in a federation (client)": {
        "join": "join",
        "extract": "extract",
        "offer": "offer",
        "check": "check",
        "console": "console",
        "approve": "approve",
        "withdraw": "withdraw",
        "keygen": "keygen",
        "client run": "client_run",
        "client fetch": "client_fetch",
        "client submit": "client_submit",
        "client job": "client_job",
        "client evaluate": "client_evaluate",
        "client personalize": "client_personalize",
        "client prune": "client_prune",
    },
    "Manage differential privacy": {
        "privacy open": "privacy_open",
        "privacy ledger": "privacy_ledger",
        "privacy restore": "privacy_restore",
        "privacy calibrate": "privacy_calibrate",
        "privacy audit": "privacy_audit",
    },
    "Deploy to a cloud": {
        "package": "package",
        "doctor": "doctor",
        "cost": "cost",
    },
}
"""The commands under each heading of `--help`, each with the module of this package that defines it as `command`."""

COMMANDS: Mapping[str, str] = {name: module for commands in ROLES.values() for name, module in commands.items()}

GROUPS: Mapping[str, str] = {
    "bridge": "Wrap code written for another framework as a task.",
    "client": "Take part in federations as one client.",
    "parent": "Coordinate federations without cloud functions.",
    "privacy": "Manage privacy ledgers, calibrate noise and audit a mechanism.",
}
# A script under torchrun may still call the short commands, such as `client fetch`, from one of its ranks.
_NOT_FOR_RANKS = ("run", "emulate", "statistics", "parent run", "client run", "client personalize")
_EXIT_LIKE_CTRL_C = ("run", "emulate", "extract", "console")  # after SIGTERM and SIGHUP too
_ELSEWHERE = "fedbucket runs on Linux and macOS, not on Windows: use the Windows Subsystem for Linux (WSL)"


class Commands(click.Group):
    """The commands that begin with the same words.

    Args:
        before: these words, with a space after each; none for the program itself.
    """

    def __init__(self, before: str = "", **options: object) -> None:
        super().__init__(**options)  # type: ignore[arg-type]
        self._before = before

    def list_commands(self, context: click.Context) -> list[str]:
        """Return the next words, sorted."""
        found = {name.removeprefix(self._before) for name in COMMANDS if name.startswith(self._before)}
        return sorted({name.partition(" ")[0] for name in found})

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        """Return the command, or the group of commands, of that name."""
        words = f"{self._before}{name}"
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
        if not context.resilient_parsing and not name.startswith("-") and name not in self.list_commands(context):
            nearest = " or ".join(f"`fedbucket {each}`" for each in find_nearest_commands(self._before, name))
            context.fail(f"No such command {name!r}." + (f" Did you mean {nearest}?" if nearest else ""))
        has_ranks = "TORCHELASTIC_RUN_ID" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1"
        if has_ranks and self._before + name in _NOT_FOR_RANKS:
            raise click.ClickException(
                f"every rank of torchrun would repeat `fedbucket {self._before}{name}`, so it was not started. Run it "
                "without torchrun. Only `fedbucket client job` divides its work among ranks"
            )
        return super().resolve_command(context, args)

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by role, with summaries that wrap instead of being cut off."""
        width = max(len(name) for name in COMMANDS if name.startswith(self._before)) - len(self._before)
        for role, names in ROLES.items():
            rows = [
                (name.removeprefix(self._before).ljust(width), load_command(name).get_short_help_str(sys.maxsize))
                for name in names
                if name.startswith(self._before)
            ]
            if rows:
                with formatter.section("Commands" if self._before else role):
                    formatter.write_dl(rows)


def load_command(name: str) -> click.Command:
    """Import the module of a command in `COMMANDS`, and return the command."""
    command: click.Command = import_module(f"{__name__}.{COMMANDS[name]}").command
    return command


def find_nearest_commands(before: str, typed: str) -> list[str]:
    """Return the commands whose last word is closest to a mistyped one, preferring those of the group `before`."""
    names = [*COMMANDS, *GROUPS]
    closest = get_close_matches(typed.lower(), {name.rpartition(" ")[2] for name in names}, n=1, cutoff=0.65)
    matches = [name for name in names if name.rpartition(" ")[2] in closest]
    return [name for name in matches if name == before + closest[0]] or matches


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(__version__)
@click.pass_context
def main(context: click.Context) -> None:
    """Serverless federated learning with differential privacy.

    Start with `fedbucket new NAME`, then `fedbucket run NAME/federation.toml`.
    """
    atexit.register(gc.freeze)  # or Python looks through all of torch once more before it ends
    if sys.platform == "win32":
        raise click.ClickException(_ELSEWHERE)
    context.with_resource(unwinding_on_signals(context.invoked_subcommand in _EXIT_LIKE_CTRL_C))
    _delete_abandoned_copies()
    context.call_on_close(_delete_abandoned_copies)  # those of this command's own child processes


def _delete_abandoned_copies() -> None:
    with suppress(FileNotFoundError):  # a read-only container has no temporary folder
        delete_abandoned(scratch_root())
