"""Warnings name first the sites whose absence matters most."""

import re

from fedbucket.learners.results.flow_results import describe_flow
from fedbucket.learners.results.partial import describe_missing
from fedbucket.protocol.absences import Absences
from tests.support.data.tables import table_settings

SITES = [f"site-{number:02}" for number in range(20)]


def warn(missed, examples=None):
    roster = [{"id": site, "examples": (examples or {}).get(site, 100)} for site in SITES]
    absences = Absences(rounds={"fitting": 45, "other": 9}, missed=missed)
    return describe_flow(table_settings(client=roster), None, absences)["row_flow"]["warning"]


def test_sites_are_ordered_by_the_fitting_rounds_that_they_missed():
    missed = {site: {"fitting": 1} for site in SITES}
    missed |= {"site-00": {"other": 9}, "site-18": {"fitting": 2}, "site-19": {"fitting": 45}}
    warning = warn(missed)
    assert re.findall(r"site-\d+", warning)[:3] == ["site-19", "site-18", "site-01"]
    assert "site-19 is missing from 45 of 45 fitting rounds" in warning
    assert "site-00" not in warning
    assert "10 more sites, missing from at most 1 of" in warning


def test_among_equals_the_largest_site_comes_first():
    warning = warn({site: {"fitting": 45} for site in SITES[:15]}, examples={"site-14": 5000})
    assert re.findall(r"site-\d+", warning)[0] == "site-14"
    assert "5 more sites, missing from at most 45 of" in warning


def test_a_figure_names_its_likeliest_absentee():
    missed = {site: {"other": 1} for site in SITES} | {"site-19": {"other": 9}}
    missing = Absences(rounds={"other": 9}, missed=missed).find_missing("other")
    assert describe_missing(missing).startswith("possibly without site-19,")
