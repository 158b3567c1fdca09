"""The fuzz targets. Each takes arbitrary bytes, and raises if the code under test breaks its contract."""

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import safetensors

from fedbucket.protocol import keys
from fedbucket.protocol.errors import InvalidDocument, InvalidEvent, InvalidTensorFile, SettingsError
from fedbucket.protocol.settings import FederationSettings, client_from_environment
from fedbucket.protocol.stores.protocol import is_key
from fedbucket.protocol.triggers.events import from_event_grid, from_gcs
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import FIRST, update_file
from tests.support.settings import PRIVATE, federation_settings

EVENTS = Path(__file__).parents[1] / "protocol/triggers/payloads"
_MAX_DATA_BYTES = 10_000  # the most tensor data that is appended to a fuzzed header
_PREFIX_BYTES = 8  # a weight file starts with its header's length, in this many bytes


def file(data: bytes) -> None:
    """An accepted weight file has contiguous tensors, and the safetensors package accepts it too."""
    try:
        file_layout = layout.layout_of(data)
    except InvalidTensorFile:
        return
    end = 0
    for tensor in file_layout.tensors.values():
        assert tensor.begin == end
        assert tensor.end - tensor.begin == tensor.count * layout.NUMPY_DTYPES[tensor.dtype].itemsize
        end = tensor.end
    assert file_layout.data_begin + end == file_layout.size == len(data)
    assert layout.load(data).keys() == file_layout.tensors.keys()
    safetensors.deserialize(data)


def header(data: bytes) -> None:
    """Treat `data` as a weight file's header: add a length prefix and tensor data, and check the whole file."""
    length_prefix = len(data).to_bytes(_PREFIX_BYTES, "little")
    tensor_data = bytes(_declared_data_size(data))
    file(length_prefix + data + tensor_data)


def _declared_data_size(data: bytes) -> int:
    """Return the number of tensor bytes that a header declares, up to a limit; 0 if the header is malformed."""
    with suppress(ValueError, RecursionError, AttributeError, KeyError, IndexError, TypeError):
        entries = json.loads(data)
        offsets = [entry["data_offsets"] for name, entry in entries.items() if name != layout.METADATA]
        ends = [begin_and_end[1] for begin_and_end in offsets]
        return int(min(max(0, *ends), _MAX_DATA_BYTES))
    return 0


def key(data: bytes) -> None:
    """A key that parses is formatted to the same text, and is valid in every store."""
    text = data.decode(errors="surrogateescape")
    parsed = keys.parse(text)
    if parsed is not None:
        assert str(parsed) == text
        assert is_key(text)


def event(data: bytes) -> None:
    """A cloud notification yields complete events or raises InvalidEvent."""
    try:
        payload = json.loads(data)
    except ValueError, RecursionError:
        return  # the parsers are only ever given decoded JSON
    for parse in (from_event_grid, _from_gcs):
        try:
            events = parse(payload)
        except InvalidEvent:
            continue
        for created in events:
            assert all(isinstance(part, str) and part for part in (created.bucket, created.key, created.id))


def settings(data: bytes) -> None:
    """Settings in JSON or TOML are parsed or cleanly refused, and published settings survive a round trip."""
    try:
        published = FederationSettings.from_bytes(data, "fuzz").to_bytes()
    except InvalidDocument:
        pass
    else:
        assert FederationSettings.from_bytes(published, "again").to_bytes() == published
    with suppress(SettingsError):
        client_from_environment({"FEDBUCKET_CLIENT": data.decode(errors="replace")})


def _from_gcs(payload: object) -> list:
    """Split one JSON payload into the HTTP headers and the body that `from_gcs` takes."""
    fields = payload if isinstance(payload, dict) else {}
    headers = fields.get("headers")
    return from_gcs(headers if isinstance(headers, dict) else {}, fields.get("body"))


TARGETS: dict[str, Callable[[bytes], None]] = {
    "file": file,
    "header": header,
    "key": key,
    "event": event,
    "settings": settings,
}


def _read_header(weight_file: bytes) -> bytes:
    length = int.from_bytes(weight_file[:_PREFIX_BYTES], "little")
    return weight_file[_PREFIX_BYTES : _PREFIX_BYTES + length]


def seeds(target: str) -> list[bytes]:
    """Return the valid inputs from which fuzzing starts."""
    files = [update_file(FIRST, "alder", 0), layout.dump({}, {"a": "b"}), layout.dump(FIRST, {})]
    return {
        "file": files,
        "header": [_read_header(data) for data in files],
        "key": [
            str(example).encode()
            for example in (
                keys.Answer("orchard", "alder", 7),
                keys.Receipt("orchard", 7, "alder"),
                keys.Attempt("orchard", 7, 3),
                keys.LedgerEntry("data", 12),
                keys.Release("orchard", 7, withdrawn=True),
            )
        ],
        "event": [path.read_bytes() for path in sorted(EVENTS.glob("*.json"))],
        "settings": [
            federation_settings().to_bytes(),
            federation_settings(privacy=PRIVATE).to_bytes(),
            b'id = "alder"\ndata = "d"\n[[agreement]]\nfederation = "orchard"\ntask = "task.py"\nmax_epsilon = 8.0\n',
        ],
    }[target]
