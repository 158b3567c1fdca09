"""The recipe for a store: its module, its row in the table of URL schemes, and the extra that installs its SDK.

A recipe is a procedure in the developer's guide. The test follows it in a temporary copy of the package.
"""

from pathlib import Path

import pytest

from tests.repository.recipes.copies import Copy

MODULE = "fedbucket/protocol/stores/ram.py"
TABLE = "fedbucket/protocol/stores/urls.py"

STORE = '''"""A made-up cloud whose buckets are in this process's memory."""

from functools import cache

from fedbucket.protocol.stores.memory import MemoryStore


@cache
def open_bucket(bucket):
    return MemoryStore(lambda: 0.0, f"ram://{bucket}")


def open_url(url, bucket, prefix, identity):
    return open_bucket(bucket)
'''

# Runs one round on ram:// buckets. It prints the client's downloaded data, whether the round produced a model, and the
# error for an unknown URL scheme.
PROGRAM = """
import dataclasses, os, pathlib, sys
from fedbucket.deployment.runtime import parent_side as parents
from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.deployment.runtime import client_side as clients
from fedbucket.client import rounds as client_rounds
from fedbucket.client.data import data_source
from fedbucket.protocol import keys
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import ClientSettings, ParentSettings, validate
from fedbucket.protocol.stores import exists, open_store
from fedbucket.protocol.triggers.events import ObjectCreated
from tests.support.federations.arithmetic import FIRST, Learner, file_of
from tests.support.settings import federation_settings

entry = {"id": "alder", "examples": 10, "inbox": "ram://alder"}
settings = federation_settings(rounds=1, quorum=1, client=[entry])
parent = parents.deployed(validate(ParentSettings, {"bucket": "ram://parent"}, "parent.toml"))
agreement = {
    "federation": "orchard", "task": "task.py", "parent": "ram://parent", "settings_sha256": settings.sha256,
}
site = {"id": "alder", "data": "ram://data/rows.csv", "state": "ram://state", "inbox": "ram://alder"}
client = clients.deployed(
    validate(ClientSettings, site | {"agreement": [agreement]}, "client.toml"), pathlib.Path(), pathlib.Path(), "client"
)
client = dataclasses.replace(client, learn=Learner("alder"))
open_store("ram://data").create("rows.csv", b"rows")
print(pathlib.Path(data_source(pathlib.Path(), site["data"], pathlib.Path("copies").resolve())).read_text())

parent_rounds.start(parent.store, settings, file_of(FIRST, {"federation": "orchard", "round": "0"}))
parent_rounds.handle(parent, ObjectCreated("parent", str(keys.Model("orchard", 0)), id="1"))
client_rounds.handle(client, ObjectCreated("alder", str(keys.Ticket("orchard", 0)), id="2"))
parent_rounds.handle(parent, ObjectCreated("parent", str(keys.Answer("orchard", "alder", 0)), id="3"))
parent_rounds.handle(parent, ObjectCreated("parent", str(keys.Receipt("orchard", 0, "alder")), id="4"))
print(exists(parent.store, str(keys.Model("orchard", 1))))
try:
    validate(ParentSettings, {"bucket": "rom://parent"}, "parent.toml")
except SettingsError as error:
    print(error)
"""


@pytest.mark.lengthy
def test_new_store_needs_two_files(tmp_path: Path) -> None:
    copy = Copy(tmp_path)
    copy.add(MODULE, STORE)
    existing_row = '    Scheme("memory",'
    new_row = '    Scheme("ram", bucket="[^/]+", example="ram://bucket", module="ram", extra="ram"),\n'
    copy.edit(TABLE, (existing_row, new_row + existing_row))
    assert copy.touched == {MODULE, TABLE}
    (tmp_path / "copies").mkdir()
    rows, averaged, *refusal = copy.run(PROGRAM).splitlines()
    assert rows == "rows"
    assert averaged == "True"
    assert "s3://bucket or ram://bucket" in "".join(refusal)
