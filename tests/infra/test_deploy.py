"""The commands in docs/how-to/deploy.md need cloud accounts and are not run, but what they name must exist."""

import re
import shlex
import tomllib

import click
import pytest

from fedbucket.ui.cli import main
from tests.infra.deploy_guide import DEPLOY, blocks_under
from tests.infra.terraform import INFRA, blocks, text_of

LIBRARIES = (INFRA.parent / "deploy" / "azure-libraries.sh").read_text(encoding="utf-8")
HOW_TO = INFRA.parent / "docs" / "how-to"
LINES = [
    line
    for block in re.findall(r"^```text\n(.*?)^```$", DEPLOY, re.MULTILINE | re.DOTALL)
    for line in block.splitlines()
]


def values_in(lines: list[str]) -> list[str]:
    """Return what somebody has to put in: PROJECT, and each line of a terraform.tfvars that is not asked of a tool."""
    written = [line for line in lines if re.match(r"\w+ += ", line) and "$(az a" not in line]
    return sorted({word for line in lines for word in re.findall(r"\b[A-Z]{4,}\b", line)}) + written


def test_a_trial_takes_five_commands_and_three_values_at_most():
    for lines in blocks_under("Try it first"):
        assert 0 < len(lines) <= 5
        assert 0 < len(values_in(lines)) <= 3


def test_three_organisations_type_at_most_25_commands_and_no_terraform():
    steps = [[line for block in blocks_under(f"{number}[.]") for line in block] for number in range(1, 6)]
    typed = [line for step in steps for line in step]
    assert len(typed) <= 25
    assert not [line for line in typed if re.match(r"terraform|cat|cp|cd", line)]
    assert [line.split()[1] for line in steps[-1]] == ["start", "approve", "approve"], "all that a further study needs"


def test_what_is_decided_stands_in_a_file_that_every_apply_reads():
    assert not [line for line in LINES if re.search(r"terraform .*-var", line)]


@pytest.mark.parametrize("page", ["how-to/deploy.md", "how-to/own-hardware.md"])
def test_every_documented_installation_supports_secure_aggregation(page: str):
    project = tomllib.loads((INFRA.parent / "pyproject.toml").read_text(encoding="utf-8"))["project"]

    def requirements(extras: str) -> list[str]:
        listed = [each for extra in extras.split(",") for each in project["optional-dependencies"][extra]]
        nested = [found[1] for each in listed if (found := re.fullmatch(r"fedbucket\[(.*)\]", each))]
        return listed + [each for inner in nested for each in requirements(inner)]

    documented = re.findall(r"pip install '\.\[([\w,]+)\]'", (HOW_TO.parent / page).read_text(encoding="utf-8"))
    assert documented
    for extras in documented:
        as_parent = extras.removeprefix("client,")  # which `start --init` does not need
        assert any(each.startswith("cryptography") for each in project["dependencies"] + requirements(as_parent)), (
            extras
        )


def test_every_fedbucket_command_has_the_options_that_are_typed():
    typed = [shlex.split(line)[1:] for line in LINES if line.startswith("fedbucket ")]
    assert len(typed) >= 6
    for name, *arguments in typed:
        command = main.get_command(click.Context(main), name)
        known = {option for parameter in command.params for option in parameter.opts}
        known |= {word for parameter in command.params for word in re.findall(r"--\w+", parameter.metavar or "")}
        assert {word for word in arguments if word.startswith("--")} <= known, name


def test_the_libraries_are_for_the_python_that_azure_runs():
    app = blocks(INFRA / "modules" / "functions-azure", "resource")["azapi_resource.app"]
    runtime = app["body"]["properties"]["functionAppConfig"]["runtime"]
    assert f"--python-version {text_of(runtime['version'])} " in LIBRARIES


def test_all_that_is_alerted_on_is_listed():
    text = " ".join(path.read_text(encoding="utf-8") for path in INFRA.glob("modules/*/*.tf"))
    titles = set(re.findall(r'title += "([^"]+)"', text)) - {
        "one bucket",
        "tickets",
        "updates and withdrawals",
        "ledger entries",
    }
    listed = re.search(r"## Alerts\n(.*?)\n## ", (HOW_TO / "operate.md").read_text(encoding="utf-8"), re.DOTALL)
    assert listed is not None
    for title in titles:
        assert title.removeprefix("an ").removeprefix("a ") in listed[1], title
