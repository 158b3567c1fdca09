"""The commands in docs/how-to/deploy.md need cloud accounts and are not run, but what they name must exist."""

import re
import tomllib
from pathlib import Path

import pytest

from fedbucket.commands import COMMANDS
from tests.infra.terraform import EXAMPLES, INFRA, blocks, text_of

DEPLOY = (INFRA.parent / "docs" / "how-to" / "deploy.md").read_text(encoding="utf-8")
LIBRARIES = (INFRA.parent / "deploy" / "azure-libraries.sh").read_text(encoding="utf-8")
HOW_TO = INFRA.parent / "docs" / "how-to"
LINES = [
    line
    for block in re.findall(r"^```text\n(.*?)^```$", DEPLOY, re.MULTILINE | re.DOTALL)
    for line in block.splitlines()
]


def blocks_under(title: str, page: str = DEPLOY) -> list[list[str]]:
    """Return the lines of each block to type, from the heading that begins so to the next heading."""
    (text,) = re.findall(rf"^## {title}[^\n]*\n(.*?)(?=^## )", page, re.MULTILINE | re.DOTALL)
    return [block.splitlines() for block in re.findall(r"^```text\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)]


def values_in(lines: list[str]) -> list[str]:
    """Return what somebody has to put in: PROJECT, and each line of a terraform.tfvars that is not asked of a tool."""
    written = [line for line in lines if re.match(r"\w+ += ", line) and "$(az a" not in line]
    return sorted({word for line in lines for word in re.findall(r"\b[A-Z]{4,}\b", line)}) + written


def test_a_trial_takes_five_commands_and_three_values_at_most():
    for lines in blocks_under("Run the trial", (HOW_TO / "try-in-a-cloud.md").read_text(encoding="utf-8")):
        assert 0 < len(lines) <= 5
        assert 0 < len(values_in(lines)) <= 3


def test_a_federation_of_three_is_typed_in_fifteen_minutes_each():
    """pytest -s lists what each block takes: commands, and the values that an organisation decides."""
    total = 0
    for number in range(1, 6):
        for lines in blocks_under(f"{number}[.]"):
            commands = [line for line in lines if not re.match(r"\w+ += |END$", line)]
            total += len(commands)
            print(f"\nstep {number}: {len(commands)} commands", *commands, sep="\n  ")
            print(f"{len(values_in(lines))} values", *values_in(lines), sep="\n  ")
    print(f"\n{total} commands in all, for three organisations")
    assert total <= 67


def test_what_is_decided_stands_in_a_file_that_every_apply_reads():
    assert not [line for line in LINES if re.search(r"terraform .*-var", line)]


@pytest.mark.parametrize("page", ["how-to/deploy.md", "how-to/own-hardware.md", "how-to/s3.md"])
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


def folder_of(line: str) -> Path | None:
    return INFRA.parent / line.removeprefix("cd ") if line.startswith("cd ") else None


def test_every_folder_is_an_example():
    folders = [folder for folder in map(folder_of, LINES) if folder]
    assert len(set(folders)) == 3
    assert set(folders) <= set(EXAMPLES)


def test_every_fedbucket_command_is_one():
    typed = [re.findall(r"[a-z]+", line.split(" -")[0])[1:] for line in LINES if line.startswith("fedbucket ")]
    assert len(typed) >= 6
    for words in typed:
        assert {words[0], " ".join(words[:2])} & COMMANDS.keys(), words


@pytest.mark.parametrize(
    "example", sorted({folder for folder in map(folder_of, LINES) if folder}), ids=lambda each: each.name
)
def test_every_variable_and_output_is_there(example: Path):
    typed = typed_in(example)
    variables = blocks(example, "variable")
    given = [name for line in typed for name in re.findall(r"^(\w+) += ", line)]
    assert given
    assert set(given) <= variables.keys()
    assert {name for name, variable in variables.items() if "default" not in variable} <= set(given)
    outputs = [name for line in typed for name in re.findall(r"terraform output -\w+ (\w+)", line)]
    assert outputs
    assert set(outputs) <= blocks(example, "output").keys()


def test_the_libraries_are_for_the_python_that_azure_runs():
    app = blocks(INFRA / "modules" / "functions-azure", "resource")["azapi_resource.app"]
    runtime = app["body"]["properties"]["functionAppConfig"]["runtime"]
    assert f"--python-version {text_of(runtime['version'])} " in LIBRARIES


def typed_in(example: Path) -> list[str]:
    """Return what is typed in an example's folder, from the `cd` to the next one."""
    found, here = [], False
    for line in LINES:
        here = folder_of(line) == example if line.startswith("cd ") else here
        found += [line] if here else []
    return found


def test_all_that_is_alerted_on_is_listed():
    text = " ".join(path.read_text(encoding="utf-8") for path in INFRA.glob("modules/*/*.tf"))
    titles = set(re.findall(r'title += "([^"]+)"', text)) - {
        "one bucket",
        "tickets",
        "updates and withdrawals",
        "ledger entries",
    }
    listed = re.search(r"## Alerts\n(.*?)\n## ", (HOW_TO / "monitor.md").read_text(encoding="utf-8"), re.DOTALL)
    assert listed is not None
    for title in titles:
        assert title.removeprefix("an ").removeprefix("a ") in listed[1], title
