"""A rehearsal probes a few rounds for hidden state, and so does a real site, unless it runs the user's own code."""

import pytest
import torch
from torch.nn.modules.module import register_module_forward_hook

import fedbucket
from fedbucket.networks.pytorch.checks.state_probe import StateProbe
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.protocol.errors import UnsupportedModel
from tests.support.federations.connected import Federation, poll
from tests.support.neural.linear import draw_rows

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")]

ROUNDS = 6
LOSS = torch.nn.MSELoss()


@pytest.fixture
def probed_rounds(monkeypatch):
    trained = []
    probed = set()
    train = LocalTraining.__call__
    watch = StateProbe.watch

    def record_round(training, assignment):
        trained.append(assignment.round)
        return train(training, assignment)

    def record_probe(*arguments):
        probed.add(trained[-1])
        return watch(*arguments)

    monkeypatch.setattr(LocalTraining, "__call__", record_round)
    monkeypatch.setattr(StateProbe, "watch", record_probe)
    return probed


def test_rehearsal_probes_its_first_rounds_and_its_last(probed_rounds):
    fedbucket.simulate(torch.nn.Linear(3, 1), draw_rows(40), LOSS, sites=2, rounds=ROUNDS, quiet=True)
    assert probed_rounds == {0, 1, 2, 5}


def own_loss(output, target):
    return LOSS(output, target)


class Site:
    """The only site of a study, with one connection for all rounds."""

    def __init__(self, folder):
        self.model = torch.nn.Linear(3, 1)
        fedbucket.new_from_model(folder / "loop", self.model, {"north": 20}, rounds=ROUNDS)
        self.federation = Federation(folder)
        self.client = self.federation.connect()

    def answer(self, loss, rounds=1):
        for _ in range(rounds):
            poll(self.client).train(self.model, draw_rows(20), loss)
            self.federation.sweep()


@pytest.mark.parametrize(("loss", "expected"), [(own_loss, set(range(ROUNDS))), (LOSS, {0, 1, 2, 5})])
def test_real_site_probes_every_round_unless_it_runs_only_library_code(tmp_path, probed_rounds, loss, expected):
    Site(tmp_path).answer(loss, ROUNDS)
    assert probed_rounds == expected


def test_a_hook_that_appears_in_an_unprobed_round_is_refused(tmp_path):
    calls = []

    def scale_by_calls(layer, inputs, output):
        calls.append(1)
        return output * len(calls)

    site = Site(tmp_path)
    site.answer(LOSS, rounds=3)
    with register_module_forward_hook(scale_by_calls), pytest.raises(UnsupportedModel, match="keeps state"):
        site.answer(LOSS)
    with pytest.raises(UnsupportedModel, match="keeps state"):  # a refusal is final
        site.answer(LOSS)
    assert site.federation.count_charges() == 3


def test_state_that_only_evaluation_reads_is_refused(tmp_path):
    peaks = [1.0]

    class Observer(torch.nn.Linear):
        def forward(self, inputs):
            if self.training:
                peaks.append(float(inputs.abs().max()))
            return super().forward(inputs if self.training else inputs / max(peaks))

    model = Observer(3, 1)
    fedbucket.new_from_model(tmp_path / "loop", model, {"north": 20}, rounds=ROUNDS)
    federation = Federation(tmp_path)
    inputs, targets = draw_rows(20)
    inputs[7] = 1e9
    with pytest.raises(UnsupportedModel, match="keeps state"):
        poll(federation.connect()).train(model, (inputs, targets), LOSS)
    assert federation.count_charges() == 0
