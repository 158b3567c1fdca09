"""register.sh checks that Azure has registered both functions after publishing. A stand-in replaces `az`."""

import os
import subprocess

import pytest

from tests.infra.terraform import INFRA

# The stand-in appends one newline to the file `syncs` per sync, and lists $FUNCTIONS only from the third sync on.
AZ = """#!/bin/sh
case $* in
  *post*/host/default/sync*) echo >>syncs; [ -z "$REFUSAL" ] || { echo "$REFUSAL" >&2; exit 1; } ;;
  */functions*) if [ "$(wc -l <syncs)" -lt 3 ]; then echo app/WarmUp; else printf 'app/%s\\n' $FUNCTIONS; fi ;;
  */host/status*) echo "No module named numpy" ;;
esac
"""


def register(folder, functions="on_object on_timer", refusal=""):
    """Run register.sh. Return the finished process, and the number of syncs that it requested."""
    for name, text in {"az": AZ, "sleep": "#!/bin/sh\n"}.items():
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    environment = {"PATH": f"{folder}:{os.defpath}", "APP_ID": "/sites/app", "FUNCTIONS": functions, "REFUSAL": refusal}
    command = ["sh", INFRA / "modules/functions-azure/register.sh"]
    process = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    return process, (folder / "syncs").read_text().count("\n")


def test_sync_repeats_until_both_functions_are_listed(tmp_path):
    process, syncs = register(tmp_path)
    assert process.returncode == 0
    assert syncs == 3


@pytest.mark.parametrize(("listed", "missing"), [("on_object", "on_timer"), ("on_timer", "on_object")])
def test_a_missing_function_fails_with_the_hosts_error(tmp_path, listed, missing):
    process, _ = register(tmp_path, listed)
    assert process.returncode == 1
    assert f"lacks {missing}" in process.stderr
    assert "No module named numpy" in process.stderr


@pytest.mark.parametrize(("refusal", "attempts"), [("ServiceUnavailable", 20), ("AuthorizationFailed", 1)])
def test_refused_sync_fails(tmp_path, refusal, attempts):
    """The script makes up to 20 attempts, but stops at once for a missing permission, which waiting cannot fix."""
    process, syncs = register(tmp_path, refusal=refusal)
    assert process.returncode == 1
    assert refusal in process.stderr
    assert syncs == attempts
