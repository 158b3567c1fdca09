"""Limits under which a table of a thousand rows is streamed, sampled and counted on disk."""

from fedbucket.tables.blocks import tally
from fedbucket.tables.detect import survey
from fedbucket.tables.formats import arrow, delimited
from tests.support.data.blocks import use_tiny_blocks


def use_tiny_limits(monkeypatch, folder):
    """Lower the limits, and return the scratch folder."""
    monkeypatch.setattr(tally, "_BUFFERED_VALUES", 64)
    monkeypatch.setattr(tally, "_PAGE", 4)
    monkeypatch.setattr(survey, "_MAX_KEPT", 1000)
    monkeypatch.setattr(arrow, "BLOCK_ROWS", 250)
    monkeypatch.setattr(delimited, "_CHUNK_CHARACTERS", 8000)
    return use_tiny_blocks(monkeypatch, folder)
