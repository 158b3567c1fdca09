"""A client's key and its records of answered cohorts: each one guards the shares by itself."""

import hashlib
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from fedbucket.client.masking.private_key import read_key
from fedbucket.client.masking.trial_keys import warn_of_trial_key
from fedbucket.client.masking.unmasking import Unmasked, answer, masks_of
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import LedgerError, SecondCohort, SettingsError
from fedbucket.protocol.records import UnmaskAnswer
from fedbucket.protocol.weights import layout
from tests.support.federations.masked import MaskedFederation, masked_settings
from tests.support.federations.unmasking import request, start_unmasking
from tests.support.settings import PRIVATE, client_settings

RECORD = str(keys.Unmasked("orchard", 0))


def ask(federation, client, **changes):
    (agreement,) = client.settings.agreement
    asked = request(federation, "alder").model_copy(update=changes)
    data = answer(client, federation.parent_bucket, agreement, federation.settings, asked)
    return UnmaskAnswer.from_bytes(data, "answer")


def test_record_blocks_a_second_cohort_if_the_ledger_entry_is_lost():
    federation = start_unmasking()
    state = federation.states["alder"]
    first = ask(federation, federation.client("alder"))
    assert Unmasked.from_bytes(state.read(RECORD), RECORD).cohort_sha256 == first.cohort_sha256
    state.remove(str(keys.LedgerEntry("orchard.masks", 1)))
    with pytest.raises(SecondCohort, match="already revealed"):
        ask(federation, federation.client("alder"), members=request(federation, "alder").members[:4])


def test_ledger_blocks_a_cohort_with_another_model_if_the_record_is_lost():
    federation = start_unmasking()
    ask(federation, federation.client("alder"))
    federation.states["alder"].remove(RECORD)
    with pytest.raises(SecondCohort, match="the privacy ledger records"):
        ask(federation, federation.client("alder"), model_sha256="0" * 64)


def test_running_client_notices_a_lost_ledger():
    federation = start_unmasking()
    client = federation.client("alder")
    ask(federation, client)
    for info in list(client.state.list(keys.LEDGERS)):
        client.state.remove(info.key)
    with pytest.raises(LedgerError, match="no privacy ledger"):
        ask(federation, client)


def test_member_without_an_upload_checks_its_ledger_against_the_consortium():
    def report_lost_charges():
        raise LedgerError("another study has lost its charges")

    federation = start_unmasking(privacy=PRIVATE, strategy={"name": "fedavg", "weights": "uniform"})
    study = SimpleNamespace(
        masking_context=federation.settings.sha256, masking_keys=None, check_ledger=report_lost_charges
    )
    member = replace(federation.client("alder"), study=study)
    with pytest.raises(LedgerError, match="another study"):
        ask(federation, member, round=1, members=request(federation, "alder").members[1:])


def test_masks_are_bound_to_the_digest_of_the_model():
    settings = masked_settings()
    client = replace(MaskedFederation(settings).client("alder"), random_bytes=bytes)
    model = layout.dump({"weight": np.zeros(4, np.float32)}, {})

    def mask_zeros(digest):
        mask = masks_of(client, client.settings.agreement[0], settings, 0, model, digest)
        return layout.load(mask({}, model, {}))["masked"].tolist()

    assert mask_zeros(None) == mask_zeros(sha256(model))
    assert mask_zeros(None) != mask_zeros("0" * 64)


def test_agreement_without_a_key_is_refused(tmp_path):
    (agreement,) = client_settings("alder", masked_settings()).agreement
    with pytest.raises(SettingsError, match="key: is missing"):
        read_key(agreement, tmp_path, {})


def test_binary_file_is_refused_as_a_key(tmp_path):
    (agreement,) = client_settings("alder", masked_settings(), key="alder.key").agreement
    (tmp_path / "alder.key").write_bytes(b"\xff" * 32)
    with pytest.raises(SettingsError, match="found none"):
        read_key(agreement, tmp_path, {})


def test_stored_trial_key_is_recognised_by_all_eight_bytes_of_its_tag():
    hashed = bytes(range(22))
    tag = hashlib.shake_128(b"fedbucket trial key" + hashed).digest(8)
    client = client_settings("alder", masked_settings())

    def warn(tag):
        return warn_of_trial_key(client, X25519PrivateKey.from_private_bytes(b"\0" + tag + hashed + b"\x40"), None)

    assert warn(tag).code == "held-keys"
    assert warn(bytes([tag[0] ^ 1]) + tag[1:]) is None
