"""`fedbucket.simulate` rehearses the study of `new_from_model`, and leaves nothing behind."""

import copy
from pathlib import Path

import pandas as pd
import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch import nn

import fedbucket
from fedbucket.api.simulation import rehearsal
from fedbucket.protocol.settings import read_federation
from tests.support.federations.connected import run_successfully

pytestmark = pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")  # short studies fit poorly

SIZES = {"north": 120, "south": 80, "west": 60}
LOSS = nn.BCEWithLogitsLoss()


def draw(rows):
    generator = torch.Generator().manual_seed(rows)
    inputs = torch.randn(rows, 2, generator=generator)
    return inputs, torch.bernoulli((2 * inputs[:, :1] - 1).sigmoid(), generator=generator)


SITES = {site: draw(rows) for site, rows in SIZES.items()}
TEST = draw(300)
FRAME = pd.DataFrame(TEST[0].numpy(), columns=["age", "dose"])


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


def simulate(model=None, data=SITES, loss=LOSS, **options):
    defaults = {"test": TEST, "rounds": 2, "baselines": False, "quiet": True}
    return fedbucket.simulate(model or nn.Linear(2, 1), data, loss, **defaults | options)


@pytest.mark.lengthy
def test_a_risk_is_compared_with_each_site_and_with_pooling(capsys):
    run = simulate(rounds=30, baselines=True, quiet=False, metrics=lambda output, _: {"spread": output.std()})
    inputs, events = TEST
    logits = run.model()(inputs).detach()
    expected = {
        "auc": roc_auc_score(events, logits),
        "predicted_over_observed": (logits.sigmoid().sum() / events.sum()).item(),
        "loss": LOSS(logits, events).item(),
        "spread": logits.std().item(),
    }
    assert run.summary["metrics"]["federated"] == pytest.approx(expected, rel=1e-5)
    assert run.summary["metrics"]["pooled"]["auc"] > 0.8
    assert "personalized" not in run.summary  # the sites have no test sets of their own
    has_interval = {name: gain["low"] is not None for name, gain in run.summary["gains"]["constant"].items()}
    assert has_interval == {"auc": True, "loss": False, "spread": False}
    assert [account.epsilon_spent for account in run.ledger] == pytest.approx([4, 4, 4], abs=0.01)
    printed = capsys.readouterr().err
    local_auc = sum(scores["auc"] for scores in run.summary["metrics"]["alone"].values()) / 3
    assert f"common test rows {expected['auc']:.3f} {local_auc:.3f}" in " ".join(printed.split())
    assert "  spread  " in printed
    assert printed.count("δ = 1e-5") == 1
    assert '<img alt="Performance by round"' in run._repr_html_()


@pytest.mark.lengthy
def test_nothing_changes_or_stays_on_disk(capsys):
    model = nn.Linear(2, 1)
    before = copy.deepcopy(model.state_dict())
    generator_state = torch.get_rng_state()
    first, second = simulate(model), simulate(model)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    assert not torch.equal(first.model().weight, second.model().weight)  # each has its own noise
    assert torch.equal(torch.get_rng_state(), generator_state)
    assert not Path(first.place).parent.exists()
    assert not [path for path in Path().rglob("*") if path.is_file()]
    assert capsys.readouterr().err == ""
    assert first.export("model.safetensors").stat().st_size > 0
    assert "AUC" in first.export("report.html").read_text(encoding="utf-8")
    with pytest.raises(fedbucket.FedbucketError, match="`out`"):
        first.weights(1)


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(
    "options", [{"rounds": 20}, {"rounds": 3, "clip_norm": 0.5, "learning_rate": 0.1, "epsilon": 2}]
)
def test_the_real_study_has_the_same_settings(options):
    rehearsed = simulate(**options).summary["settings"]
    file = fedbucket.new_from_model("rehearsal", nn.Linear(2, 1), SIZES, loss=LOSS, **options)
    real = read_federation(file).model_dump(mode="json")
    for entry in (*rehearsed["client"], *real["client"]):
        assert entry.pop("key")
    assert rehearsed == real
    assert real["strategy"]["learning_rate"] == options.get("learning_rate", 0.015)


@pytest.mark.lengthy
def test_out_is_replaced_only_by_a_finished_rehearsal():
    simulate(out="kept")
    Path("kept/notes.txt").write_text("mine")
    simulate(out="kept", rounds=3)
    with pytest.raises(fedbucket.FedbucketError):
        simulate(nn.Linear(5, 1), out="kept")
    assert "3 rounds, 0 bad" in run_successfully("verify", "kept")
    assert Path("kept/notes.txt").exists()
    with pytest.raises(fedbucket.FedbucketError, match="other files"):
        simulate(out=".")


@pytest.mark.lengthy
def test_without_privacy_a_large_target_is_reached_too():
    inputs, _ = TEST
    run = simulate(
        data=(inputs, 120 + 10 * inputs[:, 0]), loss=nn.MSELoss(), sites=2, test=None, epsilon=None, rounds=100
    )
    assert run.model().bias.item() == pytest.approx(120, abs=3)
    assert run.model().weight[0, 0].item() == pytest.approx(10, abs=1)
    assert [entry["examples"] for entry in run.summary["settings"]["client"]] == [150, 150]
    assert "differential privacy is off" in run.result.privacy.lower()


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("clip_norm", [None, 1.0])
def test_old_rounds_leave_memory_and_a_poor_fit_is_still_reported(monkeypatch, clip_norm):
    stored = []

    def count_and_write(folder, run, *arguments, **options):
        stored.extend(info.key for info in run.parent.list("rehearsal/") if info.key.endswith(".safetensors"))
        return write_results(folder, run, *arguments, **options)

    write_results = rehearsal.write_results
    monkeypatch.setattr(rehearsal, "write_results", count_and_write)
    monkeypatch.setattr(rehearsal, "_MEMORY_FOR_UPDATES", 1)
    rows = (TEST[0], TEST[1] + 50_000)
    model = nn.Linear(2, 1)
    model.load_state_dict({"weight": torch.tensor([[1.0, 1.0]]), "bias": torch.tensor([2.0])})  # it keeps its units
    with pytest.warns(fedbucket.StudyWarning) as warned:
        simulate(model, data=rows, sites=3, loss=nn.MSELoss(), test=rows, rounds=24, clip_norm=clip_norm)
    assert {"not-converged", "no-better-than-constant"} <= {warning.message.args[0].code for warning in warned}
    assert len(stored) <= 12


@pytest.mark.lengthy
def test_a_poor_loss_gets_a_warning_despite_a_good_auc():
    model = nn.Linear(2, 1)
    model.load_state_dict({"weight": torch.tensor([[40.0, 0.0]]), "bias": torch.tensor([-20.0])})
    run = simulate(model)
    assert run.summary["metrics"]["federated"]["auc"] > 0.8
    assert "no-better-than-constant" in [notice.code for notice in run.result.notices]


def test_a_metric_of_unknown_direction_gets_no_gain():
    run = simulate(metrics=lambda output, _: {"regret": output.std(), "size_error": output.std()})
    gains = run.result.tables["comparison"].frame().groupby("metric")["gain"].count()
    assert gains["regret"] == 0
    assert gains["size_error"] > 0
    (note,) = [str(notice) for notice in run.result.notices if "No gain" in notice.sentence]
    assert "regret" in note
    assert "size_error" not in note


@pytest.mark.lengthy
def test_an_auc_of_few_events_gets_no_interval():
    run = simulate(test=(TEST[0], (torch.arange(300) < 9).float()[:, None]))
    assert run.summary["gains"]["constant"]["auc"]["low"] is None


@pytest.mark.lengthy
def test_the_constant_minimises_a_classifiers_own_loss():
    def shifted_loss(output, target):
        return nn.functional.cross_entropy(output + torch.tensor([3.0, 0.0]), target)

    inputs, events = TEST
    rows = (inputs, events[:, 0].long())
    run = simulate(nn.Linear(2, 2), {"north": rows}, shifted_loss, test=rows)
    entropy = torch.distributions.Bernoulli(events.mean()).entropy().item()
    assert run.summary["metrics"]["constant"]["loss"] == pytest.approx(entropy, rel=1e-3)
    assert run.summary["metrics"]["constant"]["accuracy"] == pytest.approx(1 - events.mean().item())


@pytest.mark.lengthy
def test_a_trained_models_large_inputs_are_named_in_the_result():
    model = nn.Linear(2, 1)
    model.load_state_dict({"weight": torch.tensor([[1.0, -1.0]]), "bias": torch.tensor([2.0])})
    run = simulate(model, data={"north": (TEST[0] + 60, TEST[1])}, rounds=20, test=None)
    assert "Some inputs are mostly beyond ±5" in repr(run.result)


@pytest.mark.lengthy
def test_an_example_may_be_a_patient_with_many_rows():
    def collate(patients):
        return torch.cat([inputs for inputs, _ in patients]), torch.cat([events for _, events in patients])

    patients = {"St. Mary": [draw(rows) for rows in range(2, 22)], "Zürich": [draw(rows) for rows in range(5, 15)]}
    run = simulate(data=patients, test=patients, collate=collate, quiet=False)
    inputs, events = collate(patients["Zürich"])
    zurich = run.summary["by_client"]["zurich"]
    assert zurich["rows"] == 10
    assert zurich["metrics"]["federated"]["loss"] == pytest.approx(LOSS(run.model()(inputs), events).item())


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"data": TEST}, "sites=3"),
        ({"sites": 3}, "leave it out"),
        ({"data": TEST, "sites": 301}, "from 2 to 300"),
        ({"data": {"a": TEST, "A": TEST}}, "rename 'A'"),
        ({"data": {"a": []}}, r"data\['a'\]: the data set has no examples"),
        ({"test": {"north": TEST}}, "one for each"),
        ({"test": (TEST[0] * torch.nan, TEST[1])}, "^test: .*NaN"),
        ({"metrics": {"auc": 1}}, "expected a function"),
        ({"loss": None}, "BCEWithLogitsLoss"),
        ({"loss": None, "epsilon": None}, "BCEWithLogitsLoss"),
        ({"data": {"a": (FRAME, TEST[1])}, "test": (FRAME[["dose", "age"]], TEST[1])}, "^test: .*'dose' moves"),
        ({"data": {"a": (FRAME, TEST[1]), "b": (FRAME[["dose", "age"]], TEST[1])}}, "^data: .*'dose' moves"),
        ({"rounds": 0}, "rounds"),
        ({"epsilon": None, "clip_norm": 1}, "nothing is clipped"),
    ],
)
def test_bad_arguments_get_advice(options, advice):
    with pytest.raises(fedbucket.FedbucketError, match=advice):
        simulate(**options)


@pytest.mark.slow
def test_errors_that_cancel_between_sites_are_reported(capsys):
    rates = {"north": 0.1, "south": 0.5, "west": 0.9}
    sites = {site: (TEST[0], (torch.arange(300)[:, None] < 300 * rate).float()) for site, rate in rates.items()}
    run = simulate(data=sites, test=sites, rounds=30, baselines=True, quiet=False)
    assert run.summary["metrics"]["federated"]["predicted_over_observed"] == pytest.approx(1, abs=0.2)
    (warning,) = [notice for notice in run.result.notices if "events where" in str(notice)]
    assert "miscalibrated at north and west" in warning.sentence
    assert "30 occurred" in warning.detail
    assert "significantly" in capsys.readouterr().err


@pytest.mark.lengthy
def test_a_saved_model_loads_with_its_module_alone():
    run = simulate()
    loaded = fedbucket.load(run.export("model.safetensors"), {"model": lambda: nn.Linear(2, 1)})
    assert loaded.weight.tolist() == run.weights()["weight"].tolist()


@pytest.mark.slow
def test_a_site_without_an_auc_is_named(capsys):
    simulate(test={"north": TEST, "south": TEST, "west": (TEST[0][:5], torch.zeros(5, 1))}, baselines=True, quiet=False)
    printed = " ".join(capsys.readouterr().err.split())
    assert "On 2 of 3 sites' own held-out rows" in printed
    assert "(west), the difference was not tested" in printed


@pytest.mark.lengthy
def test_each_label_gets_a_line(capsys):
    inputs, events = TEST
    rows = (inputs, torch.cat([events, inputs[:, 1:] > 0], dim=1))
    run = simulate(nn.Linear(2, 2), rows, test=rows, sites=2, quiet=False, epsilon=None, local_epochs=1)
    expected = roc_auc_score(events, run.model()(inputs)[:, 0].detach())
    printed = " ".join(capsys.readouterr().err.split())
    assert f"label 0 {expected:.3f}" in printed
    assert "No gain is given" not in printed


@pytest.mark.lengthy
def test_each_rehearsal_warns_once_of_a_missing_label(caplog):
    inputs, events = SITES["north"]
    events = events.clone()
    events[-1] = torch.nan
    for _ in range(2):
        caplog.clear()
        simulate(data=SITES | {"north": (inputs, events)})
        assert caplog.text.count("1 of 120 examples count as 0") == 1
