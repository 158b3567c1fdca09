"""An overview of many federations: those in a parent bucket, or those that a client has agreed to."""

from dataclasses import dataclass, replace
from typing import Literal

from fedbucket.aggregator.inspection import Status
from fedbucket.client.ledger.chain import Charge, Genesis
from fedbucket.client.ledger.forecast import describe_shortfall
from fedbucket.client.ledger.ledger import refuse_other_unit
from fedbucket.exchange.endings import AS_INTENDED, ending
from fedbucket.exchange.errors import FedbucketError, NotFound
from fedbucket.exchange.public import list_federations, newest_model, read_settings
from fedbucket.exchange.settings import Agreement, ClientSettings
from fedbucket.exchange.stores import Store, open_store
from fedbucket.runs.watch import status_of

State = Literal["not started", "running", "stopping", "finished", "stopped", "failed", "unreadable"]


@dataclass(frozen=True)
class Study:
    """One federation in an overview.

    Attributes:
        round, rounds: the number of closed rounds, and of planned ones.
        result: how it ended and what went wrong, or why it cannot be read.
        charged_rounds: in a client's overview, the rounds for which its ledger was charged.
        budget_warning: in a client's overview, why its budget cannot finish the federation.
    """

    federation: str
    state: State
    round: int | None = None
    rounds: int | None = None
    result: str | None = None
    charged_rounds: int | None = None
    budget_warning: str | None = None


def list_bucket_studies(store: Store) -> list[Study]:
    """Return every federation in a parent bucket, by name."""
    return [read_study(store, name) for name in sorted(list_federations(store))]


def read_study(store: Store, name: str) -> Study:
    """Return one federation's entry. An error is reported in the entry, so that it does not hide the others."""
    try:
        if newest_model(store, name) is None:
            return Study(name, "not started")
        status = status_of(store, name, None)
    except FedbucketError as error:
        return Study(name, "unreadable", result=str(error))
    result = None
    if outcome := status.outcome:
        result = ". ".join(filter(None, [ending(outcome.rounds, outcome.reason), outcome.warning]))
    return Study(name, _state(status), status.round, status.rounds, result)


def read_client_study(
    client: ClientSettings, agreement: Agreement, ledger: tuple[Genesis, list[Charge]] | None
) -> Study:
    """Return the entry of a federation that the client has agreed to, with what it has cost and will cost."""
    name = agreement.federation
    try:
        if agreement.parent is None:
            raise NotFound("the agreement has no `parent`")
        store = open_store(agreement.parent, client.identity)
        study = read_study(store, name)
        if ledger is None:
            return study
        genesis, charges = ledger
        paid = [charge.round for charge in charges if charge.federation == name]
        warning = None
        if study.state == "running" and (settings := read_settings(store, name)).guarantee is not None:
            refuse_other_unit(genesis, f"the federation {name}", settings.guarantee)
            first = max([study.round or 0, *(round_ + 1 for round_ in paid)])
            warning = describe_shortfall(client, settings, genesis, charges, first)
    except FedbucketError as error:
        return Study(name, "unreadable", result=str(error))
    return replace(study, charged_rounds=len(paid), budget_warning=warning)


def _state(status: Status) -> State:
    if status.outcome is None:
        return "stopping" if status.stopping else "running"
    if status.finished == "stopped":
        return "stopped"
    has_model = replace(status.outcome, never_averaged={}).exit_status == AS_INTENDED and status.outcome.learned
    return "finished" if has_model else "failed"
