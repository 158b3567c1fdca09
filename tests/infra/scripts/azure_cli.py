"""Parses commands as `az` does, and runs none: JSON lists of words come in, an error or an empty text each goes out.

The Azure CLI is an environment of its own (`make typed`), whose Python runs this file.
"""

import io
import json
import sys
from contextlib import redirect_stderr

from azure.cli.core import get_default_cli
from knack.events import EVENT_INVOKER_POST_PARSE_ARGS
from knack.util import CLIError


class Parsed(Exception):
    """The command line is sound: here `az` would begin to work."""


def stop(*_arguments: object, **_more: object) -> None:
    raise Parsed


def error_in(words: list[str]) -> str:
    """Return what `az` says of these arguments; nothing if they are sound."""
    if "--subscription" in words:  # which every command takes, and some look up at once, where nobody is logged in
        at = words.index("--subscription")
        words = words[:at] + words[at + 2 :]
    cli = get_default_cli()
    cli.register_event(EVENT_INVOKER_POST_PARSE_ARGS, stop)
    cli.invocation = cli.invocation_cls(
        cli_ctx=cli, parser_cls=cli.parser_cls, commands_loader_cls=cli.commands_loader_cls, help_cls=cli.help_cls
    )
    said = io.StringIO()
    try:
        with redirect_stderr(said):
            cli.invocation.execute(words)
    except Parsed:
        return ""
    except CLIError as error:
        return str(error)
    except SystemExit:
        pass  # argparse has said what is wrong
    first = said.getvalue().strip().partition("\n")[0]
    return first or "no command"


print(json.dumps([error_in(words) for words in json.load(sys.stdin)]))
