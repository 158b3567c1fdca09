"""A stand-in for `terraform` in a generated root. Its outputs have the modules' form, and name emulated buckets."""

import json
import os
import sys
from pathlib import Path

TENANT = "11111111-1111-4111-8111-111111111111"
UUID = "22222222-2222-4222-8222-222222222222"
PROVIDER = "//iam.googleapis.com/projects/7/locations/global/workloadIdentityPools/pool/providers/entra"


def identity(cloud, name):
    google = {"service_account": f"{name}-run@project.iam.gserviceaccount.com", "unique_id": "104321098765432109876"}
    azure = {"tenant": TENANT, "principal": UUID, "audience": f"api://{UUID}"}
    return {"gcp": None, "azure": None} | {cloud: google if cloud == "gcp" else azure}


def trust(own, other):
    if other[own]:
        return None
    none = dict.fromkeys(("tenant", "client", "provider"))
    return none | ({"provider": PROVIDER} if own == "gcp" else {"tenant": TENANT, "client": UUID})


def compute_outputs(root):
    record = json.loads((root / "fedbucket.json").read_text())
    name = root.resolve().parent.name
    cloud = record["cloud"]
    cards = {path.stem: json.loads(path.read_text()) for path in root.glob("cards/*.json")}
    bucket = ("gs://" if cloud == "gcp" else f"az://{os.environ['STAND_IN_ACCOUNT']}/") + name
    own = identity(cloud, name)
    if record["side"] == "parent":
        card = own | {"bucket": bucket, "access": None}
        replies = {client: card | {"client": client, "access": trust(cloud, each)} for client, each in cards.items()}
        return {"card": card, "cards": replies, "settings": f'bucket = "{bucket}"\n'}
    stores = [
        f'{each} = "{bucket}-{each.replace("_", "-")}"' for each in ("state", "inbox", "approvals", "masking_keys")
    ]
    inboxes = {parent: {"bucket": f"{bucket}-inbox"} | (trust(cloud, each) or {}) for parent, each in cards.items()}
    tenant = os.environ.get("STAND_IN_TENANT", TENANT)
    if tenant != TENANT:
        own["azure"]["tenant"] = tenant
        inboxes = dict.fromkeys(cards)
        stores = [line for line in stores if not line.startswith("inbox")]
    return {
        "cards": {parent: own | {"client": name, "inbox": inbox} for parent, inbox in inboxes.items()},
        "settings": "\n".join([*stores, (root / "client.toml").read_text()]),
        **({"operators": [UUID]} if cloud == "azure" else {}),
    }


if __name__ == "__main__":
    root = Path(sys.argv[1].removeprefix("-chdir="))
    command = sys.argv[2]
    state = root / "stand-in.state"
    if command == "apply":
        if "-auto-approve" not in sys.argv:
            sys.exit("Apply cancelled.")
        state.write_text(json.dumps({name: {"value": value} for name, value in compute_outputs(root).items()}))
    elif command == "output":
        print(state.read_text() if state.exists() else "{}")
