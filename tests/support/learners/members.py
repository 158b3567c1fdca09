"""The members for whom the tests propose studies."""

from fedbucket.protocol.consortium.records import MemberEntry, Members

SITES = {"basel": 900, "genoa": 2000, "lyon": 700}
MEMBERS = Members(
    consortium="cardio",
    id="1" * 64,
    members=tuple(
        MemberEntry(id=site, signing_key=f"ed25519:{index:064x}", examples=rows)
        for index, (site, rows) in enumerate(SITES.items())
    ),
)
