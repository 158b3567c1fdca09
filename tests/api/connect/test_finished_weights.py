"""Scripts that submit weights they have trained themselves: running statistics, tied weights, metrics and warnings."""

import json

import numpy as np
import pytest
from safetensors.numpy import save_file

from fedbucket.networks.tasks.tensor_roles import list_statistics
from fedbucket.protocol.errors import ConsentRefused, TaskError
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import INITIAL, Federation, create, poll, run_successfully, shift_weights
from tests.support.studies.member_folders import run

# The names that various frameworks give to the running statistics of batch normalisation.
STATISTICS = [
    "bn.running_var",
    "bn/moving_variance",
    "bn/moving_variance:0",
    "batch_stats/BatchNorm_0/var",
    "bn/mean",
    "bn/var",
    "bn/~/var_ema/average",
]


def add_section(section):
    return lambda text: text.replace("[[client]]", f"{section}\n[[client]]", 1)


def test_server_optimizer_only_averages_statistics_and_named_tensors(tmp_path):
    initial = {name: np.ones(1) for name in (*STATISTICS, "ema.scale", "w")}
    edit = add_section('[strategy]\nname = "fedavgm"')
    federation = Federation(tmp_path, "--untrained", "ema.*", initial=initial, edit=edit)
    for _ in range(2):
        federation.finish_round(lambda client, weights: dict.fromkeys(weights, np.full(1, 0.125)))
    # Every site submits 0.125, so only a tensor with server momentum ends at another value.
    with_momentum = [name for name, array in federation.model(2).items() if array != 0.125]
    assert with_momentum == ["w"]


def test_trained_weights_are_not_taken_for_statistics():
    assert list_statistics(["mean", "log_var", "head.var", "mean.weight", "var.weight"]) == set()


def test_negative_variance_is_reported(tmp_path, caplog):
    poll(Federation(tmp_path, initial={"bn/moving_variance": -np.ones(2)}).connect())
    assert "predicts NaN" in caplog.text


@pytest.mark.parametrize("names", [["embedding", "head"], ["head"]])
def test_tied_weight_is_clipped_and_noised_once(tmp_path, names, caplog):
    # safetensors stores a tied weight once, and its metadata maps the other name to it.
    save_file({"embedding": np.zeros(4)}, tmp_path / "tied.safetensors", {"head": "embedding"})
    federation = Federation(tmp_path, "--epsilon", 8, "--weights", tmp_path / "tied.safetensors")
    # The update's norm is 0.9. Counted twice it would be 1.27, which exceeds the clip norm of 1.
    federation.finish_round(lambda client, weights: dict.fromkeys(names, np.full(4, 0.45)))
    np.testing.assert_array_equal(federation.model(1)["embedding"], federation.model(1)["head"])
    assert "warning" not in caplog.text


def test_undeclared_tie_is_reported(tmp_path, caplog):
    tied = dict.fromkeys(["a", "b"], np.zeros(4))  # one array under both names
    poll(Federation(tmp_path, "--epsilon", 8, initial=tied).connect()).submit(tied)
    assert 'tied = [["a", "b"]]' in caplog.text


def test_only_the_site_learns_of_clipping(tmp_path, caplog):
    federation = Federation(tmp_path, "--epsilon", 8, initial={"w": np.zeros(100)})
    poll(federation.connect()).submit({"w": np.full(100, 30.0)})
    assert "norm of 300, and is clipped to 1" in caplog.text
    assert "clipped" not in json.dumps(dict(layout.layout_of(federation.upload()).metadata))


def test_nested_weights_are_submitted(tmp_path):
    federation = Federation(tmp_path, initial={"Dense_0/kernel": np.zeros(2)})
    federation.finish_round(lambda client, weights: {"Dense_0": {"kernel": np.ones(2)}})
    assert list(federation.model(1)["Dense_0/kernel"]) == [1, 1]


def test_ignored_setting_is_named(tmp_path):
    federation = Federation(tmp_path, edit=add_section("[train]\nproximal_mu = 0.5"))
    assert "ignores train.proximal_mu." in federation.start_output


def test_model_is_downloaded_once(tmp_path, monkeypatch):
    """`poll` downloads the model, so `submit` must not read it again."""
    federation = Federation(tmp_path, "--epsilon", 8, initial={"w": np.zeros(200_000)})
    round_ = poll(federation.connect())
    read = type(federation.bucket).read
    keys = []

    def record(store, key, *arguments, **options):
        keys.append(key)
        return read(store, key, *arguments, **options)

    monkeypatch.setattr(type(federation.bucket), "read", record)
    assert round_.submit(round_.weights)
    assert [key for key in keys if "/models/" in key] == []


def test_submit_returns_false_if_another_script_submits_first(tmp_path):
    federation = Federation(tmp_path, "--epsilon", 8)

    # While `submit` converts this value to an array, a second script of the same site submits first.
    class Overtaken:
        def __array__(self, dtype=None, copy=None):
            assert poll(federation.connect()).submit(shift_weights(INITIAL, 1))
            return INITIAL["w"]

    round_ = poll(federation.connect())
    is_submitted = round_.submit(INITIAL | {"w": Overtaken()})
    assert is_submitted is False
    assert federation.count_charges() == 1


def test_metrics_stop_the_study_and_name_its_best_model(tmp_path):
    federation = Federation(tmp_path, "--share-metrics", "--rounds", 9, edit=add_section("[stop]\npatience = 1"))
    for metrics in ({"loss": 1}, {"accuracy": "high"}, 0.5):
        with pytest.raises(TaskError, match="accuracy"):
            poll(federation.connect()).submit(INITIAL, metrics=metrics)
    accuracies = np.array([0.5, 0.9, 0.6], np.float32)

    def submit(client, round_):
        return round_.submit(shift_weights(round_.weights, 1), metrics={"accuracy": accuracies[round_.number]})

    for _ in accuracies:
        federation.answer_round(submit)
    # The accuracy falls in round 2, so the study stops with that round's result, model 3.
    assert federation.connect().final_model().number == 3
    # Model 1 has the best accuracy. Each round adds 1 to the weights, so they identify the model.
    assert federation.connect().best_model().weights["scale"] == INITIAL["scale"] + 1


@pytest.mark.parametrize(("options", "sent"), [(["--share-metrics"], '{"auc": 0.75}'), ([], None)])
def test_metrics_leave_only_if_the_study_shares_them(tmp_path, options, sent):
    federation = Federation(tmp_path, *options)
    run_successfully("client", "fetch", federation.file(), "--out", tmp_path / "global.npz")
    run_successfully("client", "submit", federation.file(), tmp_path / "global.npz", "--metric", "auc", 0.75)
    assert layout.layout_of(federation.upload()).metadata.get("metrics") == sent


def test_shell_loop_can_survive_a_closed_round(tmp_path):
    federation = Federation(tmp_path)
    run_successfully("client", "fetch", federation.file(), "--out", tmp_path / "global.npz")
    run_successfully("stop", federation.bucket.url, "--yes")
    submit = ("client", "submit", federation.file(), tmp_path / "global.npz")
    assert run(*submit).exit_code == 1
    assert run(*submit, "--skip-closed").exit_code == 0
    assert federation.uploads() == []


def test_metrics_need_the_sites_consent(tmp_path):
    federation = Federation(tmp_path, "--share-metrics", edit=lambda text: text.replace("share_metrics = true", ""))
    with pytest.raises(ConsentRefused, match="share_metrics"):
        poll(federation.connect())


@pytest.mark.parametrize(("options", "expected"), [([], "--quorum 5 tolerates"), (["--quorum", 5], "5 of 6 sites")])
def test_new_explains_the_quorum(tmp_path, options, expected):
    extra_sites = ["--client=a=1", "--client=b=1", "--client=c=1"]  # in addition to the three that `create` declares
    output = create(tmp_path, "--secure-aggregation", *extra_sites, *options)
    assert expected in output
