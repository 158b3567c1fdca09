"""Secure aggregation on the report page: who was masked, who unmasked the sum, any faults, and both values of ε.

`masked()` is a made-up run of five sites, with faults in rounds 2 and 4. It promises ε = 2, of which 1.999 is spent.
If secure aggregation fails, these figures are 4.1234 (shown as 4.2) and 4.1.
"""

import json

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.endings import VOID_REASONS
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.render.page import render
from tests.support.federations.masked import FIVE_CLIENTS, MaskedFederation, masked_settings
from tests.support.reports.report_runs import Page, masked, page
from tests.support.settings import PRIVATE

SHARED_NOISE = {"privacy": PRIVATE, "strategy": {"name": "fedavg", "weights": "uniform"}}


def test_the_page_names_both_epsilons_wherever_it_names_one() -> None:
    text = page(masked()).text
    unit = "(unit: one example, add-or-remove; δ = 1e-5)"
    spaced_text = text.replace("(ε", "( ε")  # accept the text with or without a space after the parenthesis
    assert "ε = 2 and δ = 1e-5 for adding or removing one example at one site ( ε = 4.2 if secure" in spaced_text
    assert "spent its whole budget" not in text
    assert (
        f"Each site has spent ε = 1.999 {unit}; if secure aggregation fails, ε = 4.1 {unit}; "
        "its spent ε can still grow by 0.001" in text
    )
    assert "More than one site colluding, lying or wrong" in text


def test_faults_are_listed_by_round_and_client() -> None:
    report = page(masked())
    rows = [row[1:] for row in report.rows if len(row) > 1]  # the rows of all tables, without their first cell
    # Select the table of secure aggregation. After a round's number, it shows who was masked, who unmasked the sum,
    # the time taken, and the faults.
    masking_rows = [row for row in rows if row[0].startswith(("all five", "nobody"))]
    assert masking_rows[0] == ["all five sites", "all but client-05", "0.50 s", "none"]
    faults = [fault for _masked, _unmasked_by, _duration, fault in masking_rows[:5]]
    assert faults[2] == f"void: {VOID_REASONS['shares']}; client-02 and client-04 dispute a share"
    assert (
        faults[4]
        == "client-03 dealt inconsistent shares; client-05 sent secret shares that differ from those it received"
    )


def test_bucket_report_shows_unmasking_and_wrong_shares() -> None:
    federation = MaskedFederation(masked_settings(rounds=1, **SHARED_NOISE)).start()
    federation.deliver_until(keys.UnmaskTicket("orchard", 0))
    federation.clock.advance(7)
    for client in FIVE_CLIENTS:
        client_rounds.unmask(federation.client(client), "orchard", 0)
    answer_key = str(keys.UnmaskAnswer("orchard", "alder", 0))
    answer = json.loads(federation.parent_bucket.read(answer_key))
    answer["shares"]["birch"]["own"] = "1" * 64  # alder reveals a wrong share of birch's secret
    federation.parent_bucket.replace(answer_key, json.dumps(answer).encode())
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    summary, (line,) = read_bucket(federation.parent_bucket, "orchard")
    assert line["unmasking"]["counted"] == list(FIVE_CLIENTS[1:])
    assert line["unmasking"]["refused"] == ["alder"]
    assert line["unmasking"]["seconds"]["birch"] >= 7
    assert summary["privacy"]["epsilon_if_masks_fail"] > summary["privacy"]["epsilon"] == 8
    assert "alder sent secret shares that differ from those it received" in Page(render(summary, [line])).text


def test_secure_aggregation_without_dp_is_explained() -> None:
    federation = MaskedFederation(masked_settings(rounds=1)).run()
    text = Page(render(*read_bucket(federation.parent_bucket, "orchard"))).text
    assert "Differential privacy is off: secure aggregation hides single updates" in text
