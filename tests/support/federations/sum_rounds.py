"""Rounds of sums with absent clients, and their privacy charges."""

from fedbucket.client.ledger.ledger import Ledger
from fedbucket.protocol.public import newest_model

NO_PRIVACY = {"mechanism": "none"}


def charges_of(federation, client):
    _, charges, _ = Ledger(federation.states[client], federation.client(client).settings.dataset).read()
    return charges


def run_with_absences(federation, absent):
    """Run by timers alone; `absent(round)` gives the clients that miss a round."""
    federation.start()
    for _ in range(200):
        federation.sweep_parent()
        if federation.finished:
            return federation
        federation.offline = set(absent(newest_model(federation.parent_bucket, "study")))
        for client in federation.settings.roster:
            federation.sweep_client(client)
        federation.clock.advance(45)
    raise AssertionError("the study did not finish")
