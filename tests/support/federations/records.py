"""Examples of the records that parties exchange."""

from __future__ import annotations

from fedbucket.protocol.documents import Document
from fedbucket.protocol.records import Cohort, Finished, Receipt, RejectionCode, StoredUpdate, Summary, Ticket

DIGEST = "0" * 64
UPDATE = StoredUpdate(
    client="hospital-a",
    key="readmission/updates/hospital-a/000007.safetensors",
    version="1700000000000000",
    size=100,
    sha256=DIGEST,
    num_examples=1200,
    norm=0.1,
    metrics={"accuracy": 0.75},
)
RECORDS: list[Document] = [
    Ticket(federation="f", round=0, model="f/public/models/000000.safetensors", sha256=DIGEST,
           settings_sha256=DIGEST, last=None),
    Receipt(federation="f", round=7, client="hospital-a", outcome="accepted", update=UPDATE),
    Receipt(federation="f", round=7, client="b", outcome="rejected", code=RejectionCode.NORM, detail="L2 norm is 3"),
    Receipt(federation="f", round=7, client="c", outcome="withdrawn"),
    Cohort(federation="f", round=7, members=(UPDATE,), void=False, rejected={"b": RejectionCode.NORM}, withdrawn=("c",),
           absent=(), frozen_by="event-1"),
    Summary(federation="f", round=7, averaged=("hospital-a",), rejected={"b": RejectionCode.NORM}, withdrawn=("c",),
            absent=(), num_examples=1200, norms={"hospital-a": 0.1}, relative_change=None, metrics={},
            client_metrics={}, best=None, stale_rounds=0, void_rounds=0, finished=None),
    Finished(federation="f", round=30, model="f/public/models/000030.safetensors", sha256=DIGEST,
             settings_sha256=DIGEST, reason="rounds"),
]  # fmt: skip
