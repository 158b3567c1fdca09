"""A deterministic simulation of whole federations.

The simulator controls the clock, randomness, stores, event delivery and crashes. The handlers are the production code,
and only local training is replaced. A *schedule* is one simulated run, a *task* is one invocation of a serverless
function, and a *law* is an invariant that every schedule must satisfy. A *mutant* is a deliberate bug in the handlers,
which some schedule must expose by violating a law.

    python -m tests.simulation --schedules 20000 --json OUT     run many schedules, and search for every mutant
    python -m tests.simulation --seed N                         trace one schedule, and shrink it if it fails
"""
