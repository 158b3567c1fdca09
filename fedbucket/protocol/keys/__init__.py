"""The keys of all objects in all buckets. Keys are defined only in this package.

Each kind of key is a class. `str()` formats a key and `parse` reads it back, both by the class's pattern, and a string
matches at most one class. Rounds have six digits, so that listings are in order. Identifiers have no separator, dot or
capital letter, so that no key can be mistaken for another on any store.

    parent bucket        readmission/public/federation.json
                         readmission/public/models/000007.safetensors
                         readmission/public/finished.json
                         readmission/public/stop.json
                         readmission/public/rejections/hospital-a/000007.json
                         readmission/public/requests/hospital-a/000007.json
                         readmission/updates/hospital-a/000007.safetensors
                         readmission/updates/hospital-a/000007.withdrawn.json
                         readmission/updates/hospital-a/000007.unmask.json
                         readmission/rounds/000007/receipts/hospital-a.json
                         readmission/rounds/000007/cohort.json
                         readmission/rounds/000007/summary.json
                         readmission/rounds/000007/outcome.json
                         readmission/rounds/000007/optimizer.safetensors
                         readmission/rounds/000007/pruned.json
    client bucket        readmission/inbox/000007.json
                         readmission/inbox/000007.unmask.json
    private state        readmission/agreed.json
                         readmission/releases/000007.safetensors
                         readmission/releases/000007.withdrawn.json
                         readmission/unmasked/000007.json
                         readmission/attempts/000007/0003.json
                         readmission/checkpoints/000007/0003.safetensors
                         readmission/checkpoints/embeddings/000012.safetensors
                         ledger/admissions-2024/000012.json
                         ledger/admissions-2024.notes/readmission.without-dp.json
    anywhere             PREFIX/probe-.NAME.unmask.json

The last line is a probe, a test object of `fedbucket doctor`. `parse` does not recognise probes, so they trigger no
step of a round.

A study of a consortium is a federation with the name CONSORTIUM.STUDY. Its keys start with the consortium, and the
study comes below the prefix on which permissions are granted, so that one grant covers all studies:

    parent bucket        cardio/public/readmission/models/000007.safetensors
                         cardio/updates/hospital-a/readmission/000007.safetensors
                         cardio/rounds/readmission/000007/cohort.json
    client bucket        cardio/inbox/readmission/000007.json
"""

# Every public name of these modules is used as `keys.NAME`, so a new key is added in one file.
from fedbucket.protocol.keys.consortium import *  # noqa: F403
from fedbucket.protocol.keys.federation import *  # noqa: F403
from fedbucket.protocol.keys.heartbeats import *  # noqa: F403
from fedbucket.protocol.keys.parsing import *  # noqa: F403
from fedbucket.protocol.keys.patterns import *  # noqa: F403
from fedbucket.protocol.keys.private_state import *  # noqa: F403
from fedbucket.protocol.keys.probes import *  # noqa: F403
from fedbucket.protocol.keys.strays import *  # noqa: F403
