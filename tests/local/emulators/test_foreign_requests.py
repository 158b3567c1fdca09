"""The storage emulators refuse requests that a browser sends for another web site.

Only the headers name other hosts. The test sends every request to the emulator's own port.
"""

import re
from contextlib import closing
from http.client import HTTPConnection

import pytest

from fedbucket.local.emulators.azure_tools import find_azurite
from fedbucket.local.emulators.stores import processes
from fedbucket.loopback import FOREIGN_REQUEST

pytestmark = pytest.mark.lengthy

FOREIGN = [
    {"Host": "other.example", "Origin": "http://other.example"},
    {"Host": "localhost.other.example"},
    {"Host": ""},
    {"Origin": "http://other.example"},
    {"Origin": "http://127.0.0.1:1"},  # another port is another origin
    {"Origin": "null"},
]


def is_refused(port, method, headers):
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, "/", headers=headers)
        response = connection.getresponse()
        return response.status == 403 and FOREIGN_REQUEST.encode() in response.read()


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("cloud", ["gcs", "s3", "azure"])
def test_only_requests_from_this_machine_are_answered(cloud):
    if cloud == "azure" and find_azurite() is None:
        pytest.skip("Azurite is not installed: `make dev`")
    start_emulator = getattr(processes, cloud)
    with start_emulator() as variables:
        # Each cloud has the emulator's address in a different environment variable, so search them all.
        address = re.search(r"127\.0\.0\.1:(?P<port>\d+)", str(variables))
        port = int(address["port"])
        for method in ("GET", "PUT", "POST", "DELETE", "OPTIONS"):
            assert [headers for headers in FOREIGN if not is_refused(port, method, headers)] == []
        assert not is_refused(port, "GET", {})
        assert not is_refused(port, "GET", {"Host": f"localhost:{port}", "Origin": f"http://localhost:{port}"})
