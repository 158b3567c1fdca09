"""Run a table study in which clients miss rounds, and read a client's privacy charges."""

from fedbucket.client.ledger.ledger import Ledger
from fedbucket.protocol.public import newest_model

NO_PRIVACY = {"mechanism": "none"}
_MAX_SWEEPS = 200
_SECONDS_PER_SWEEP = 45  # two sweeps pass the usual deadline of 60 seconds


def charges_of(federation, client):
    _, charges, _ = Ledger(federation.states[client], federation.client(client).settings.dataset).read()
    return charges


def run_with_absences(federation, absent):
    """Run a study with timers and no events. `absent(round)` returns the clients that miss a round."""
    federation.start()
    for _ in range(_MAX_SWEEPS):
        federation.sweep_parent()
        if federation.finished:
            return federation
        open_round = newest_model(federation.parent_bucket, "study")  # model N opens round N
        federation.offline = set(absent(open_round))
        for client in federation.settings.roster:
            federation.sweep_client(client)
        federation.clock.advance(_SECONDS_PER_SWEEP)
    raise AssertionError("the study did not finish")
