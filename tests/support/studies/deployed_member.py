"""A member whose functions read its table from a bucket."""

from pathlib import Path

import pytest

import emulation
from fedbucket.deployment.runtime.client_side import side
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists, open_store
from tests.support.studies.named_tables import Network


@pytest.fixture
def network(tmp_path, monkeypatch):
    """A consortium whose member runs cloud functions, and has approved a study of the table gs://data/births.csv."""
    monkeypatch.chdir(tmp_path)
    with emulation.gcs() as variables:
        for name, value in {**variables, "XDG_STATE_HOME": str(tmp_path)}.items():
            monkeypatch.setenv(name, value)
        network = Network()
        make_bucket("gs://data")
        open_store("gs://data").create("births.csv", Path("births.csv").read_bytes())
        network.run("offer client.toml --table births --data gs://data/births.csv --yes")
        # With `relayed`, commands see a study only after the member's function has copied it in a sweep.
        network.edit(f'parent = "{network.url}"', f'parent = "{network.url}"\nrelayed = true')
        network.start_births()
        instance().sweep("timer")
        network.approve("births")
        yield network


def instance(folder="copies"):
    """Return a new instance of the member's function, which keeps its local copies in `folder`."""
    environment = {"FEDBUCKET_CLIENT": Path("client.toml").read_text()}
    return side(environment, folder=Path.cwd(), data=Path.cwd() / folder)


def has_decided(network):
    """Return whether the member's decision on the study has reached the parent bucket."""
    return exists(network.bucket, str(keys.Decision("one.births", "hill")))
