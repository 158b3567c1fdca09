"""`fedbucket studies`."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click

from fedbucket.client.ledger.without_dp import describe_without_dp
from fedbucket.protocol.endings import FAILED, count_kept_rounds
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores.shared_folder import open_shared
from fedbucket.protocol.visible import escape_invisible
from fedbucket.reports.content.decisions import name_own_decision
from fedbucket.studies.budget.balances import (
    Balance,
    FurtherStudies,
    count_further_studies,
)
from fedbucket.studies.budget.restoration import describe_missing_charges
from fedbucket.studies.members.member_access import open_member
from fedbucket.studies.monitor.overview import (
    StudyOverview,
    describe_rejections,
    list_bucket_studies,
    read_client_overview,
    read_without_dp,
)
from fedbucket.ui.cli.naming import NamingCommand
from fedbucket.ui.cli.terminal import plain_errors

_STATE_WIDTH = 11  # characters of the longest state, "not started"
_ROUNDS_WIDTH = 9


@dataclass(frozen=True)
class _Overview:
    """The content of the output. An overview of a parent bucket fills only `studies`.

    Attributes:
        budgets: each privacy ledger's balance and, in a consortium, how many more studies it can pay for.
        missing_charges: a warning if a ledger lacks charges, or could not be checked for that.
        without_dp: the studies that used the client's data without differential privacy.
    """

    studies: Sequence[StudyOverview]
    budgets: Sequence[tuple[Balance, FurtherStudies | None]] = ()
    missing_charges: str | None = None
    without_dp: list[str] | None = None


@click.command(name="studies", cls=NamingCommand)
@click.argument("source", metavar="(CLIENT | --parent URL)")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(source: str, as_json: bool) -> None:
    """List studies with their state and result.

    CLIENT is a client.toml, and URL a shared bucket. With CLIENT, also lists your decisions and rejected updates, the
    privacy budget spent, reserved and left, how many more studies like the newest the budget allows, and any running
    study that it cannot pay for. Exits with 1 if a study cannot be read.
    """
    is_bucket = "://" in source
    if not is_bucket and not Path(source).is_file():
        raise click.UsageError(f"expected the URL of a shared bucket or a client.toml, got {source!r}")
    with plain_errors():
        if is_bucket:
            overview = _Overview(list_bucket_studies(open_shared(source)))
        else:
            overview = _read_client(Path(source))

        if as_json:
            click.echo(json.dumps(_to_json(overview), indent=2))
        else:
            click.echo("\n".join(_describe(overview, source)))
        if any(study.state == "unreadable" for study in overview.studies):
            raise SystemExit(FAILED)


def _read_client(path: Path) -> _Overview:
    studies, balances = read_client_overview(path)
    member = None
    if balances and read_client(path).consortium:
        member = open_member(path)
    budgets = []
    for balance in balances:
        further_studies = count_further_studies(member, balance) if member else None
        budgets.append((balance, further_studies))
    missing_charges = describe_missing_charges(member) if member else None
    return _Overview(studies, budgets, missing_charges, read_without_dp(path))


def _to_json(overview: _Overview) -> dict[str, Any]:
    budgets = []
    for balance, further_studies in overview.budgets:
        forecast = asdict(further_studies) if further_studies else None
        budgets.append(balance.in_json | {"further_studies": forecast})
    content: dict[str, Any] = {
        "studies": [asdict(study) for study in overview.studies],
        "budget": budgets[0] if budgets else None,
        "other_budgets": budgets[1:],
        "warning": overview.missing_charges,
    }
    if overview.without_dp is not None:
        content["studies_without_dp"] = overview.without_dp
    return content


def _describe(overview: _Overview, source: str) -> Iterator[str]:
    if overview.studies:
        yield from _format_table(overview.studies)
    else:
        yield f"no studies were found for {source}"
    for balance, further_studies in overview.budgets:
        yield "\n  ".join(_describe_budget(balance, further_studies))
    without_dp_note = describe_without_dp(overview.without_dp or [])
    if without_dp_note and not overview.budgets:  # a budget's caveats name these studies already
        yield without_dp_note
    if overview.missing_charges:
        yield Notice("missing-charges", overview.missing_charges).line


def _describe_budget(balance: Balance, further_studies: FurtherStudies | None) -> Iterator[str]:
    yield f"budget of {balance.title}: {balance.describe_total()}"
    yield from balance.caveats
    yield f"left: {balance.describe_remainder()}"
    if further_studies:
        yield str(further_studies)


def _format_table(studies: Sequence[StudyOverview]) -> Iterator[str]:
    """Yield a heading and one line per study. The column of decisions appears only for a member."""
    names = [study.federation for study in studies]
    name_width = max(len(text) for text in ["study", *names])
    decisions = [_name_decision(study) for study in studies if study.decision]
    decision_width = max(len(text) for text in ["your decision", *decisions])

    def format_row(name: str, state: str, rounds: str, decision: str, outcome: str) -> str:
        cells = [name.ljust(name_width), state.ljust(_STATE_WIDTH), rounds.ljust(_ROUNDS_WIDTH)]
        if decisions:
            cells.append(decision.ljust(decision_width))
        return "  ".join([*cells, outcome]).rstrip()

    yield format_row("study", "state", "rounds", "your decision", "result")
    for study in studies:
        rounds = f"{count_kept_rounds(study.round or 0, study.state)}/{study.rounds}" if study.rounds else "-"
        yield format_row(study.federation, study.state, rounds, _name_decision(study), _describe_outcome(study))


def _name_decision(study: StudyOverview) -> str:
    return name_own_decision(study.decision or "", study.is_outsider)


def _describe_outcome(study: StudyOverview) -> str:
    """Return a study's table, result and warnings on one line."""
    table = f"table {study.table}" if study.table else None
    parts = [table, study.result, study.terms_warning, study.table_warning, study.budget_warning]
    parts.extend(describe_rejections(study.rejected))
    text = "; ".join(part for part in parts if part)
    return escape_invisible(" ".join(text.split()))
