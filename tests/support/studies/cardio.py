"""Approve and finish the studies of the consortium "cardio" by its parties' commands."""

from fedbucket.protocol import keys


def approve(parties, site, study, status=0):
    parties.parent("parent run --once")
    parties.run(site, "client run client.toml --once")
    line = f"approve client.toml --study {study} --yes --fingerprint {parties.members.fingerprint}"
    return parties.run(site, line, status)


def finish(parties, sites, study):
    for _ in range(40):
        parties.parent("parent run --once")
        if any(parties.store.list(str(keys.Finished(f"cardio.{study}")))):
            return
        for site in sites:
            parties.run(site, "client run client.toml --once")
    raise AssertionError(f"{study} did not finish")
