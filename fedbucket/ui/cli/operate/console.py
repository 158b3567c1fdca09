"""`fedbucket console`."""

import subprocess
import sys
import time
import webbrowser
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores import open_store
from fedbucket.ui.cli.naming import default_to_deployed_bucket
from fedbucket.ui.cli.terminal import plain_errors

PORT = click.IntRange(0, 65535)


@click.command(name="console")
@click.argument("source", required=False, callback=default_to_deployed_bucket, metavar="(CLIENT | PARENT_URL)")
@click.option("--port", type=PORT, default=0, help="The port on 127.0.0.1  [default: a free one]")
@click.option("--no-browser", is_flag=True, help="Only print the link.")
@click.option("--origin", metavar="URL", help="The https address under which your own proxy serves the console.")
@click.option("--until-eof", is_flag=True, hidden=True)
def command(source: str, port: int, no_browser: bool, origin: str | None, until_eof: bool) -> None:
    """Propose, approve, follow and use studies in a browser.

    CLIENT is a member's client.toml, and PARENT_URL the coordinator's bucket. The console listens on this machine only,
    acts with your permissions and keeps no state. Whoever has its link can decide in your organisation's name.
    """
    is_url = "://" in source
    if not is_url:
        is_toml_file = source.endswith(".toml") and Path(source).is_file()
        if not is_toml_file:
            raise click.UsageError(f"expected the URL of a shared bucket or a client.toml, got {source!r}")
    with plain_errors("console"):
        from fedbucket.ui.console.server import serve_console  # imports Flask

        # Report an invalid URL or invalid settings before the server starts.
        if is_url:
            open_store(source)
        else:
            read_client(Path(source))
        with serve_console(source, port, origin) as console, suppress(KeyboardInterrupt):
            proxy_hint = ""
            if origin:
                proxy_hint = f" (through the proxy: {console.guard.origin}/?secret={console.guard.secret} )"
            click.echo(f"The console is at {console.link}{proxy_hint}")
            if until_eof:
                # Standard input is a pipe from `serve_in_child_process`. It closes when that block or its process ends.
                sys.stdin.read()
                return
            click.echo("Keep this link to yourself. Ctrl-C stops the console. Studies keep running.")
            if not no_browser:
                webbrowser.open(console.issue_single_use_link())
            while True:  # until Ctrl-C, which on Windows ends a sleep but not a wait for a lock
                time.sleep(60)


@contextmanager
def serve_in_child_process(client: Path, port: int, origin: str | None) -> Iterator[None]:
    """Serve a member's console from a child process. The child exits when this process ends, even if it is killed.

    A thread would not do: a review's preflight would share PyTorch's global state with the round being trained.
    """
    options = ["--port", str(port), "--until-eof"]
    if origin:
        options += ["--origin", origin]
    # With -P, Python imports no modules from the working directory.
    command_line = [sys.executable, "-P", "-m", "fedbucket", "console", str(client.absolute()), *options]
    with subprocess.Popen(command_line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8") as child:
        assert child.stdout is not None, "standard output is a pipe"
        announcement = child.stdout.readline()
        if not announcement:
            raise FedbucketError("the console did not start: correct the error above, or leave out --console")
        click.echo(announcement, nl=False)
        yield
