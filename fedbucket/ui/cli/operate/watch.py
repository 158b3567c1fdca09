"""`fedbucket watch`."""

import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import isfinite
from shutil import get_terminal_size
from textwrap import wrap
from typing import NoReturn

import click

from fedbucket.learners.results.comparison import guess_mask_metric, metric_order
from fedbucket.learners.results.made_up import MADE_UP_ROWS
from fedbucket.protocol.endings import AS_INTENDED
from fedbucket.protocol.records import Metrics
from fedbucket.reports.runs.lookup import parent_bucket, read_recorded_run, run_folder
from fedbucket.reports.runs.watch import View, Watch, choose_poll_interval
from fedbucket.studies.monitor.overview import describe_own_part
from fedbucket.studies.monitor.status_text import status_table
from fedbucket.ui.cli.naming import RUN, STUDY, NamingCommand
from fedbucket.ui.cli.terminal import plain_errors
from fedbucket.wording import duration, label, metric

_CLEAR_SCREEN = "\x1b[H\x1b[J"
_BARS = "▁▂▃▄▅▆▇█"
_CURVE_ROUNDS = 40  # rounds that a curve has room for
_POLLS_PER_REFRESH = 5  # the web page refreshes this many times less often than the terminal
_SPARE_LINES = 2  # left empty at the bottom of the terminal, so that the view does not scroll


@click.command(name="watch", cls=NamingCommand)
@RUN
@STUDY
@click.option("--once", is_flag=True, help="Print once and exit.")
@click.option("--web", is_flag=True, help="Serve a live report page on localhost.")
def command(run: str, federation: str | None, once: bool, web: bool) -> None:
    """Follow sites, metrics and ε until the run ends.

    RUN is a run folder, its name under runs/, or a client.toml. Ctrl-C exits without stopping the run. Prints once if
    output is not a terminal. For a finished run, the exit status is that of `fedbucket run`.
    """
    if once and web:
        raise click.UsageError("expected --once or --web: the page is served until Ctrl-C")
    with plain_errors(extra="report" if web else None):  # the page needs fedbucket[report]
        store, name = parent_bucket(run, federation)
        watch = Watch(store, name, run_folder(run))
        poll_seconds = choose_poll_interval(store)
        if web:
            _serve(run, federation, poll_seconds)
        is_live = sys.stdout.isatty() and not once
        try:
            while True:
                view = watch.poll()
                client_lines = describe_own_part(run, store, name)  # for a client.toml: its decision and rejections
                if is_live:
                    click.echo(_CLEAR_SCREEN + _fit_to_terminal(view, client_lines))
                else:
                    click.echo("\n".join([format_view(view), *client_lines]))
                if not is_live or view.status.finished:
                    break
                time.sleep(poll_seconds)
        except KeyboardInterrupt:  # the normal way to stop watching
            raise SystemExit(AS_INTENDED) from None
        outcome = view.status.outcome
        raise SystemExit(outcome.exit_status if outcome else AS_INTENDED)


def _serve(run: str, federation: str | None, poll_seconds: int) -> NoReturn:
    """Serve the page until Ctrl-C."""
    from fedbucket.reports.render.serving import page_server  # imports Jinja

    with page_server(lambda: read_recorded_run(run, federation), _POLLS_PER_REFRESH * poll_seconds) as server:
        click.echo(f"open http://127.0.0.1:{server.server_port}/ (Ctrl-C stops the server)")
        with suppress(KeyboardInterrupt):
            server.serve_forever()
    raise SystemExit(AS_INTENDED)


def format_view(view: View, by_state: bool = False) -> str:
    """Return the view as lines: the round and its clients, then each metric's curve, ε, and the time left.

    Args:
        by_state: group the clients by their state in the round, with one line per group instead of one per client.
    """
    lines = [status_table(view.status, by_state), *_format_curves(view.metrics)]
    if view.is_made_up:
        lines.append(MADE_UP_ROWS.line)
    if view.privacy:
        lines.append(f"privacy: a site that answered every round has spent {view.privacy}")
    if view.interrupted:
        lines.append("interrupted: `fedbucket run` resumes it")
    elif view.left is not None:
        lines.append(f"about {duration(view.left)} left at the current pace")
    return "\n".join(lines)


def _format_curves(metrics: Mapping[int, Metrics]) -> list[str]:
    lines = []
    names = {name for round_metrics in metrics.values() for name in round_metrics}
    for name in metric_order(names, guess_mask_metric(names)):
        values = [round_metrics[name] for round_metrics in metrics.values() if name in round_metrics]
        latest = metric(name, values[-1])
        curve = draw_sparkline(values[-_CURVE_ROUNDS:])
        lines.append(f"{label(name)} {latest}  {curve}")
    return lines


def draw_sparkline(values: Sequence[float]) -> str:
    """Return a sparkline with one bar per value, and a gap for a value that is not finite."""
    finite = [value for value in values if isfinite(value)]
    low = min(finite, default=0.0)
    high = max(finite, default=0.0)
    tallest_bar = len(_BARS) - 1
    scale = 0.0
    if high > low:
        scale = tallest_bar / (high - low)
    bars = []
    for value in values:
        if isfinite(value):
            bars.append(_BARS[round(scale * (value - low))])
        else:
            bars.append(" ")
    return "".join(bars)


def _fit_to_terminal(view: View, client_lines: Sequence[str] = ()) -> str:
    """Return the view, wrapped and cut to the terminal's size. Lines that scroll away could not be redrawn."""
    size = get_terminal_size()
    footer = _wrap_lines("\n".join(client_lines), size.columns)
    room = size.lines - _SPARE_LINES - len(footer)
    lines = _wrap_lines(format_view(view), size.columns)
    if len(lines) > room:
        lines = _wrap_lines(format_view(view, by_state=True), size.columns)
    return "\n".join([*lines[:room], *footer])


def _wrap_lines(text: str, columns: int) -> list[str]:
    width = columns - 1  # some terminals add a line break after a line that fills the last column
    lines = []
    for line in text.splitlines():
        lines += wrap(line, width, subsequent_indent="    ")
    return lines
