"""Every kind of study can be proposed from an agreed schema alone. That needs no data files and no command line."""

import subprocess
import sys
from collections import Counter

import numpy as np
import pytest

from fedbucket.learners.kinds import REQUESTS, kind_of
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import read_toml
from fedbucket.protocol.settings.tables.validation import Score
from fedbucket.studies.create.trial import write_federation
from fedbucket.studies.propose.study_plan import StudyRequest, plan_first_study
from fedbucket.table_models.proposals.prediction import PredictionRequest
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.statistics.proposal import StatisticsRequest
from fedbucket.table_models.validation.proposal import ValidationRequest
from tests.support.learners.members import MEMBERS, SITES

EXACT = {"privacy": {"mechanism": "none"}}
SURVIVAL = RegressionRequest(time="months", event="died", group="sex", grid=(12, 24))
# Names such as "AGE", "f" and "SEX" differ in case from the files, because a request may use any case.
SCORE = Score(link="logit", coefficients={"AGE": 0.02, "sex": {"f": 0.1}})


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    random = np.random.default_rng(0)
    folder = tmp_path_factory.mktemp("sites")
    for site in SITES:
        rows = []
        for row in range(150):
            age = "" if row == 0 else round(random.uniform(20, 90), 1)
            sex = random.choice(["F", "M"])
            months = random.uniform(1, 30)
            died = random.choice(["no", "yes"])
            readmitted = random.choice(["no", "yes"])
            rows.append(f"{age},{sex},{months:.2f},{died},{readmitted}")
        (folder / f"{site}.csv").write_text("\n".join(["age,sex,months,died,readmitted", *rows]))
    return sorted(folder.iterdir())


@pytest.fixture(scope="module")
def draft(files, tmp_path_factory):
    folder = tmp_path_factory.mktemp("drafts") / "readmission"
    write_federation(folder, files, PredictionRequest(), Scope(include=["age >= 25"]), epsilon=4.0)
    return read_toml(folder / "federation.toml")


def propose(draft, analysis, changes=None, **scope):
    request = StudyRequest("next", "Why?", changes or {}, analysis=analysis, scope=Scope(**scope))
    return plan_first_study(draft, "the draft", MEMBERS, request).settings


ANALYSES = {
    "counts": StatisticsRequest(only_counts=True),
    "statistics": StatisticsRequest(by="SEX"),
    "glm": RegressionRequest(),
    "survival": SURVIVAL,
    "additive": PredictionRequest(),
    "validation": ValidationRequest(score=SCORE, by="sex"),
}


@pytest.mark.lengthy
@pytest.mark.parametrize("changes", [{}, EXACT], ids=["private", "exact"])
@pytest.mark.parametrize("earlier", ["additive", "survival", "statistics"])
@pytest.mark.parametrize("model", ANALYSES)
def test_each_kind_of_study_follows_from_the_schema_of_any_other(draft, earlier, model, changes):
    base = propose(draft, ANALYSES[earlier]).model_dump(mode="json", exclude={"secure_aggregation"})
    settings = propose(base, ANALYSES[model], changes)
    assert settings.table.model == model
    assert list(settings.table.include) == ["age"]
    assert len(kind_of(settings).plan) == settings.total_rounds
    assert kind_of(settings).initial_model()


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("analysis", "target"),
    [
        (RegressionRequest(inputs=["log(Age)", "sex"], references=["sex=M"], interactions=["log(age):sex"]), "died"),
        (RegressionRequest(inputs=["age"], bounds=(0, 40), site_effects=True), "months"),
        (RegressionRequest(time="months", event="died=yes", inputs=["age"], grid=(6, 12)), None),
    ],
)
def test_a_schema_gives_the_regression_that_its_files_give(draft, files, tmp_path, analysis, target):
    scope = Scope(target, include=["age >= 30"])
    write_federation(tmp_path / "study", files, analysis, scope, epsilon=4.0)
    from_files = plan_first_study(
        read_toml(tmp_path / "study/federation.toml"), "files", MEMBERS, StudyRequest("next", "Why?")
    ).settings
    from_schema = propose(draft, analysis, target=target, include=scope.include)
    assert from_schema.rounds == from_files.rounds
    assert from_schema.table.columns == from_files.table.columns
    assert from_schema.table.include == from_files.table.include
    if analysis.site_effects:
        assert from_schema.table.glm.site_effects == ("genoa", "basel", "lyon")  # the largest member is first
    else:
        # The default for site effects can differ, because the files have far fewer rows than the members declare.
        schema_section = from_schema.table.regression.model_dump(exclude={"site_effects", "site_penalty"})
        files_section = from_files.table.regression.model_dump(exclude={"site_effects", "site_penalty"})
        assert schema_section == files_section


def test_the_earlier_outcome_is_no_input_unless_it_is_asked_for(draft):
    """The draft's outcome is its last column, "readmitted"."""
    assert list(propose(draft, PredictionRequest(), target="died").table.features) == ["age", "months", "sex"]
    asked = propose(draft, RegressionRequest(inputs=["readmitted", "age"]), target="died")
    assert list(asked.table.features) == ["age", "readmitted"]


def test_a_count_gets_a_small_epsilon_unless_one_is_set(draft):
    assert propose(draft, ANALYSES["counts"]).guarantee.epsilon == 0.5
    assert propose(draft, ANALYSES["counts"], {"privacy.epsilon": 2}).guarantee.epsilon == 2


def test_an_exact_regression_needs_every_member(draft):
    draft_without_quorum = draft | {"round": {"deadline": "1h"}}
    settings = propose(draft_without_quorum, RegressionRequest(), EXACT)
    assert settings.round.quorum == len(SITES)
    assert Counter(planned.kind for planned in kind_of(settings).plan) == {"moments": 2, "fit": 15}


@pytest.mark.parametrize(
    ("analysis", "scope", "field"),
    [
        (StatisticsRequest(by="age"), {}, "by"),
        (StatisticsRequest(only_counts=True, by="sex"), {}, "by"),
        (StatisticsRequest(), {"include": ["height > 3"]}, "include"),
        (StatisticsRequest(), {"include": ["age > 50", "age < 40"]}, "include"),
        (PredictionRequest("trees"), {}, "model"),  # has no differential privacy
        (PredictionRequest("mlp"), {}, "model"),  # can be proposed only from data files
        (PredictionRequest("forest"), {}, "model"),  # does not exist
        (PredictionRequest(), {"target": "height"}, "target"),
        (RegressionRequest(), {"target": "months"}, "bounds"),
        (RegressionRequest(family="poisson"), {}, "family"),
        (RegressionRequest(inputs=["height"]), {}, "inputs"),
        (RegressionRequest(inputs=["log(sex)"]), {}, "inputs"),
        (RegressionRequest(references=["sex=X"]), {}, "references"),
        (RegressionRequest(references=["age=40"]), {}, "references"),
        (RegressionRequest(interactions=["age"]), {}, "interactions"),
        (RegressionRequest(ridge=-1), {}, "ridge"),
        (RegressionRequest(time="months"), {}, "event"),
        (RegressionRequest(time="months", event="died"), {}, "grid"),
        (RegressionRequest(time="months", event="died", grid=(9, 3)), {}, "grid"),
        (RegressionRequest(time="months", event="sex", grid=(9,)), {}, "event"),
        (RegressionRequest(time="months", event="age", grid=(9,)), {}, "event"),
        (RegressionRequest(time="sex", event="died", grid=(9,)), {}, "time"),
        (RegressionRequest(time="months", event="died", group="age", grid=(9,)), {}, "group"),
        (ValidationRequest(), {}, "model"),
        (ValidationRequest(column="sex"), {}, "column"),
        (ValidationRequest(score=SCORE, horizon=3), {}, "time"),
        (ValidationRequest(score=SCORE, thresholds=[2]), {}, "thresholds"),
        (ValidationRequest(score=Score(link="logit", coefficients={"height": 1.0})), {}, "score"),
        (ValidationRequest(score=Score(link="logit", coefficients={"sex": {"X": 1.0}})), {}, "score"),
    ],
)
def test_an_error_names_the_field_and_no_flag(draft, analysis, scope, field):
    with pytest.raises(RequestError) as raised:
        propose(draft, analysis, **scope)
    assert raised.value.field == field
    assert "--" not in raised.value.problem


@pytest.mark.lengthy
def test_the_requests_are_made_without_the_command_line():
    code = (
        "import sys, fedbucket.studies.propose.study_plan, fedbucket.studies.create.trial\n"
        "from fedbucket.table_models.proposals.choice import request_named\n"
        f"[request_named(model) for model in {[None, *REQUESTS]}]\n"
        "print('click' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "False\n"
