"""Parse commands with the Azure CLI's parser, without running them.

Reads a JSON list of argument lists from stdin, and prints a JSON list with one error message per command.
The interpreter of the Azure CLI's separate environment (`make typed`) runs this file.
"""

import io
import json
import sys
from contextlib import redirect_stderr

from azure.cli.core import get_default_cli
from knack.events import EVENT_INVOKER_POST_PARSE_ARGS
from knack.util import CLIError


class Parsed(Exception):
    """Stops `az` after it has parsed a valid command line."""


def stop(*_arguments: object, **_more: object) -> None:
    raise Parsed


def error_in(words: list[str]) -> str:
    """Return the error that `az` reports for these arguments, or an empty string if they are valid."""
    # Every command accepts this option, but some look it up while parsing, which needs a login.
    # `account set` has its own, required option of that name.
    if "--subscription" in words and words[:2] != ["account", "set"]:
        index = words.index("--subscription")
        words = words[:index] + words[index + 2 :]
    cli = get_default_cli()
    cli.register_event(EVENT_INVOKER_POST_PARSE_ARGS, stop)
    cli.invocation = cli.invocation_cls(
        cli_ctx=cli, parser_cls=cli.parser_cls, commands_loader_cls=cli.commands_loader_cls, help_cls=cli.help_cls
    )
    stderr = io.StringIO()
    try:
        with redirect_stderr(stderr):
            cli.invocation.execute(words)
    except Parsed:
        return ""
    except CLIError as error:
        return str(error)
    except SystemExit:
        pass  # argparse has printed the error
    first_line = stderr.getvalue().strip().partition("\n")[0]
    return first_line or "no command"


command_lines = json.load(sys.stdin)
print(json.dumps([error_in(words) for words in command_lines]))
