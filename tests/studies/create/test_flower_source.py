"""A Flower server's setting is inferred from its source only if it is the same in every round."""

import ast

from fedbucket.studies.create.flower_source import infer_train_config, list_missing_keys

CLIENT = ast.parse('train(config["lr"], config["epochs"])')
SERVER = ast.parse("""
def fit_config(server_round):
    if server_round < 3:
        return {"lr": 0.1, "epochs": 2}
    return {"lr": 0.01, "epochs": 2}

strategy = FedAvg(on_fit_config_fn=fit_config)
""")


def test_setting_that_changes_by_round_is_reported_as_missing():
    config = infer_train_config(CLIENT, SERVER, run_config={})
    assert config == {"epochs": 2}
    assert list_missing_keys(CLIENT, config) == ["lr"]
