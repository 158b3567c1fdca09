"""The console scores a *case*, which is one row typed into a form, and shows its risk and each input's contribution."""

import re
from types import SimpleNamespace

import numpy as np
import pytest

from fedbucket.learners.evaluation.figures import TOO_FEW, Evaluation
from fedbucket.ui.console.case import describe_accuracy
from tests.support.studies.member_folders import TABLE, MemberFolders
from tests.support.ui.visitor import ConsoleUser, finish, text

pytestmark = pytest.mark.lengthy

EXACT = {"privacy": {"mechanism": "none"}, "rounds": 6}
SMOKER = {"smoker": TABLE["columns"]["smoker"]}
ODDS_RATIO = (40 / 60) / (5 / 95)  # in the fixture `folders`, 40 % of the smokers and 5 % of the others are sick
GLM = {"version": 2, "method": 2, "task": "classification", "target": "sick", "model": "glm"}


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """A member with 2,000 rows, of which a tenth are smokers.

    40 % of the smokers and 5 % of the others are sick, which is 8.5 % of all rows. Every sickness starts on day 1.
    """
    folders = MemberFolders(tmp_path_factory.mktemp("cases"), clients=("birch",))
    header = "smoker,sick,days,grade,cost"
    rows = ["yes,yes,1,c,9"] * 80  # sick smokers
    rows += ["yes,no,9,b,9"] * 120  # healthy smokers
    rows += ["no,yes,1,c,4"] * 90  # sick non-smokers
    rows += ["no,no,9,a,4"] * 1710  # healthy non-smokers
    (folders.root / "birch/rows.csv").write_text("\n".join([header, *rows]))
    return folders


def score(folders, study, table, **fields):
    """Run a study, and return the pages of two cases, whose first input is 1 and 0. For "smoker", 1 means yes."""
    finish(folders, study=study, table=table, client=[{"id": "birch", "examples": 2000}], **EXACT)
    visitor = ConsoleUser(folders.file("birch"))
    return [text(visitor.post("score/case", f"grove.{study}", input0=level, **fields)) for level in ("1", "0")]


def read_risk(page):
    """Return the case's risk and the average risk, in percent."""
    match = re.search(r"estimated risk is (\d+) % , against an average of (\d+) %", page)
    return int(match[1]), int(match[2])


def read_factor(page):
    """Return the factor by which the input "smoker" multiplies the case's odds."""
    effect = re.search(r"smoker: \w+ × (?P<factor>[\d.]+)", page)  # such as "smoker: yes × 3.9"
    return float(effect["factor"])


def test_additive_risk_is_shown_beside_the_prevalence(folders):
    smoker, other = score(folders, "additive", TABLE)
    assert read_risk(smoker) == pytest.approx((40, 8.5), abs=4.5)  # a fifth of the rows is held out
    assert read_risk(other) == pytest.approx((5, 8.5), abs=2)
    assert read_factor(smoker) / read_factor(other) == pytest.approx(ODDS_RATIO, rel=0.3)
    assert "AUC" in smoker
    assert "prediction no" not in smoker  # "no" is the likelier class, but the page must show the risk instead


def test_risk_does_not_depend_on_the_class_order(folders):
    smoker, _ = score(folders, "reversed", TABLE | {"event_first": True})
    assert read_risk(smoker) == pytest.approx((40, 8.5), abs=4.5)


def test_trees_give_a_risk_and_the_average_without_contributions(folders):
    smoker, _ = score(folders, "trees", TABLE | {"model": "trees", "method": 2})
    _, average = read_risk(smoker)
    assert average == pytest.approx(8.5, abs=2)
    assert "What raises" not in smoker


@pytest.mark.parametrize(
    ("reference", "risk", "average", "odds_ratio"), [("no", 40, 8.5, ODDS_RATIO), ("yes", 60, 91.5, 1 / ODDS_RATIO)]
)
def test_logistic_risk_is_that_of_the_modelled_class(folders, reference, risk, average, odds_ratio):
    """The modelled class is the one that is not the reference. With the reference "yes", it is being healthy."""
    columns = SMOKER | {"sick": TABLE["columns"]["sick"] | {"reference": reference}}
    table = GLM | {"glm": {"family": "binomial"}, "columns": columns}
    smoker, other = score(folders, f"odds-{reference}", table)
    assert f"Risk of sick = {'yes' if reference == 'no' else 'no'}" in smoker
    assert read_risk(smoker) == pytest.approx((risk, average), abs=0.5)
    assert read_factor(smoker) == pytest.approx(odds_ratio, rel=0.01)
    assert read_factor(other) == pytest.approx(1, rel=0.01)


def test_a_survival_model_gives_the_risk_at_its_horizon(folders):
    survival = {"time": "days", "event": "yes", "grid": [5, 8]}
    columns = TABLE["columns"] | {"days": {"kind": "numeric"}}
    smoker, _ = score(
        folders, "times", GLM | {"model": "survival", "survival": survival, "columns": columns}, horizon=5
    )
    assert read_risk(smoker) == pytest.approx((40, 8.5), abs=4.5)  # only approximate, as all events fall on one day
    assert "by days = 5" in smoker


def test_several_classes_each_get_their_probability(folders):
    grade = {"grade": {"kind": "category", "levels": ["a", "b", "c"]}}
    smoker, _ = score(folders, "grades", TABLE | {"target": "grade", "columns": SMOKER | grade})
    # One row for each of the grades a, b and c. The columns are the case's percentage and the average percentage.
    percentages = np.array(re.findall(r"grade = \w <?(\d+) % (\d+) %", smoker), int)
    case_percentages, averages = percentages.T
    assert averages == pytest.approx([85.5, 6, 8.5], abs=2)
    grade_a, grade_b, grade_c = case_percentages
    assert grade_b > grade_c > grade_a  # of the smokers, 60 % have grade b and 40 % have grade c


def test_linear_regression_shows_terms_in_the_target_unit(folders):
    table = GLM | {"task": "regression", "target": "cost", "glm": {"family": "gaussian"}}
    smoker, _ = score(folders, "cost", table | {"columns": SMOKER | {"cost": {"kind": "numeric"}}})
    assert "The predicted cost is 9.00" in smoker
    assert "smoker: yes +5.00" in smoker
    assert "differed by 5.00" in text(ConsoleUser(folders.file("birch")).overview())  # the fit is perfect


def test_case_outside_the_criteria_gets_a_warning(folders):
    columns = {"sick": TABLE["columns"]["sick"], "days": {"kind": "numeric"}}
    table = GLM | {"task": "regression", "target": "days", "glm": {"family": "gaussian"}}
    table |= {"columns": columns | {"cost": {"kind": "numeric"}}, "include": {"cost": {"at_least": 2.0}}}
    page, _ = score(folders, "ranges", table, input1="")  # the first input is the cost, so this case has a cost of 1
    # The form shows an input's range as "The model knows … to …", but for a GLM only if the schema declares one.
    assert "The model knows" not in page
    assert "This case does not meet" in page
    assert "1 of 1" not in page  # the warning for a file counts its rows, which would be odd for one case


def test_case_shows_site_effect_and_pairs(tmp_path):
    folders = MemberFolders(tmp_path)
    cells = [("yes,yes", 10), ("no,no", 10), ("yes,no", 60), ("no,yes", 60)]  # inputs, and percent sick at alder
    for client, extra_percent in (("alder", 0), ("birch", 30)):
        rows = []
        for inputs, percent in cells:
            for row in range(500):
                sick = "yes" if row % 100 < percent + extra_percent else "no"
                rows.append(f"{inputs},{sick}")
        (tmp_path / client / "rows.csv").write_text("\n".join(["smoker,treated,sick", *rows]))
    table = TABLE | {"pairs": True, "site_effects": True, "columns": TABLE["columns"] | {"treated": SMOKER["smoker"]}}
    finish(
        folders,
        table=table,
        privacy=EXACT["privacy"],
        client=[{"id": entry.id, "examples": 1600} for entry in folders.entries],  # 2,000 less a held-out fifth
    )
    page = text(ConsoleUser(folders.file("birch")).post("score/case", "grove.first", input0="1", input1="1"))
    # Birch has the higher risks. Having both inputs lowers the risk, although either one alone raises it.
    site_effect = re.search(r"Site: ours × (?P<factor>[\d.]+)", page)
    assert float(site_effect["factor"]) > 1.4
    pair_effect = re.search(r"smoker: yes with treated: yes × (?P<factor>[\d.]+)", page)
    assert float(pair_effect["factor"]) < 0.8
    assert "what two inputs add together" in page
    assert "includes the effect of the site" in page


def test_a_withheld_evaluation_gives_its_reason():
    model = SimpleNamespace(evaluation=Evaluation(withheld=TOO_FEW))
    (paragraph,) = describe_accuracy(model, names=None, result=None)["Tested on"]
    assert TOO_FEW in paragraph
