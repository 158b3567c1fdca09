"""Validated types for settings: identifiers, URLs, keys, durations and numeric ranges."""

import re
from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator, Field

from fedbucket.protocol.keys import ACCOUNT, FEDERATION, FEDERATION_OR_STUDY, IDENTIFIER
from fedbucket.protocol.stores import urls
from fedbucket.protocol.visible import is_visible

_CURVE_PRIME = 2**255 - 19
# Points of X25519 that give the same secret with every private key (RFC 7748, section 6.1).
_LOW_ORDER_POINTS = {
    0,
    1,
    _CURVE_PRIME - 1,
    0x00B8495F16056286FDB1329CEB8D09DA6AC49FF1FAE35616AEB8413B7C7AEBE0,
    0x57119FD0DD4E22D8868E1C58C45C44045BEF839C55B1D0B1248C50A3BC959C5F,
}
_SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def _parse_duration(value: Any) -> Any:
    """Convert a text such as "30m" to seconds, and leave other types to pydantic."""
    if not isinstance(value, str):
        return value
    match = re.fullmatch(r"(\d+)\s*([smhd])", value)
    if match:
        amount, unit = match.groups()
        return int(amount) * _SECONDS_PER_UNIT[unit]
    raise ValueError("expected a duration such as '90s', '30m', '2h' or '1d'")


def _require_pattern(pattern: str, expectation: str) -> AfterValidator:
    """Return a validator for visible text that matches `pattern`. Its error is "expected <expectation>"."""
    expected = re.compile(pattern, re.ASCII)  # compiled once: a round of 100 masked clients checks 40,000 strings

    def check(value: str) -> str:
        if not expected.fullmatch(value) or not is_visible(value):
            raise ValueError(f"expected {expectation}")
        return value

    return AfterValidator(check)


def _check_public_key(value: str) -> str:
    match = re.fullmatch(r"x25519:([0-9a-f]{64})", value, re.ASCII)
    if match:
        point = int.from_bytes(bytes.fromhex(match[1]), "little")
        if point < _CURVE_PRIME and point not in _LOW_ORDER_POINTS:
            return value
    raise ValueError("expected the line that `fedbucket keygen` prints: x25519: and 64 hexadecimal digits")


def absent_unless_used(value: Any) -> bool:
    """Return whether a newer, optional field is unset, and so omitted from the published JSON.

    Clients agree to the settings by their digest. An extra field would change the digest of every running federation.
    """
    return value is None


Identifier = Annotated[str, _require_pattern(IDENTIFIER, "1 to 63 lower-case letters, digits and inner hyphens")]
# "ledger" is reserved for the folder of the privacy ledgers. A consortium is named like a standalone federation, and
# its studies are named CONSORTIUM.STUDY.
_NAME_EXPECTATION = "1 to 63 lower-case letters, digits and inner hyphens, and not 'ledger'"
ConsortiumName = Annotated[str, _require_pattern(FEDERATION, _NAME_EXPECTATION)]
FederationName = Annotated[str, _require_pattern(FEDERATION_OR_STUDY, _NAME_EXPECTATION)]
VerifyingKey = Annotated[str, _require_pattern("ed25519:[0-9a-f]{64}", "ed25519: and 64 hexadecimal digits")]
# The name of a privacy ledger. A study with secure aggregation but without DP has its own ledger, STUDY.masks.
AccountName = Annotated[str, _require_pattern(ACCOUNT, "the name of a data set, or a study's name followed by .masks")]
Sha256 = Annotated[str, _require_pattern("[0-9a-f]{64}", "a SHA-256: 64 hexadecimal digits")]
_SCHEME_EXAMPLES = urls.describe_url_examples(lambda scheme: f"{scheme.name}://…")
StoreUrl = Annotated[str, _require_pattern(urls.any_bucket(), f"a bucket: {_SCHEME_EXAMPLES}")]
# A bucket whose new objects trigger a cloud function.
WatchedUrl = Annotated[
    str,
    _require_pattern(
        urls.whole_bucket(),
        f"a whole bucket (objects under a prefix trigger no function): {urls.describe_url_examples()}",
    ),
]
AzureUrl = Annotated[
    str,
    _require_pattern(f"{urls.AZURE.name}://.+", "a bucket in Azure: az://account/container, or az://account for all"),
]
GoogleUrl = Annotated[str, _require_pattern(f"{urls.GOOGLE.name}://.+", "a bucket in Google Cloud: gs://…")]
PublicKey = Annotated[str, AfterValidator(_check_public_key)]
MetricName = Annotated[str, _require_pattern(".{1,100}", "a metric's name: 1 to 100 printable characters on one line")]
Label = Annotated[str, _require_pattern(".{1,100}", "a label: 1 to 100 printable characters on one line")]
Noun = Annotated[
    str, _require_pattern("[^/\\n]{1,40}(/[^/\\n]{1,40})?", 'a noun such as "patient" or "child/children"')
]
Text = Annotated[str, Field(min_length=1)]
Seconds = Annotated[int, BeforeValidator(_parse_duration), Field(ge=1)]
Positive = Annotated[float, Field(gt=0)]
Share = Annotated[float, Field(gt=0, lt=1)]
Count = Annotated[int, Field(ge=1)]

# The limits on the magnitude of the numbers in a table's schema. Multiplying or dividing a few such numbers cannot
# overflow a float64.
LARGEST = 1e30
SMALLEST = 1e-30
Number = Annotated[float, Field(ge=-LARGEST, le=LARGEST)]
Magnitude = Annotated[float, Field(ge=SMALLEST, le=LARGEST)]
