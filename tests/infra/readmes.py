"""Regenerate parts of each Terraform module's README from its code: `python -m tests.infra.readmes`.

The marker `<!-- example FILE module.NAME -->` inserts that block of a file under `infra/`, `<!-- inputs -->` a table
of variables, and `<!-- outputs -->` a list of outputs. Each has a closing marker. The rest is written by hand.
"""

import re
import textwrap
from pathlib import Path

from tests.infra.terraform import INFRA, MODULES, blocks, text_of


def render_readme(module: Path, text: str) -> str:
    """Return a module's README `text` with the parts between markers regenerated."""

    def insert_example(match: re.Match[str]) -> str:
        opening, file, name, closing = match.groups()
        return f"{opening}```hcl\n{_read_module_block(file, name)}\n```\n{closing}"

    text = re.sub(
        r"(<!-- example (\S+) module\.(\S+) -->\n).*?(<!-- /example -->)", insert_example, text, flags=re.DOTALL
    )
    text = _replace_between_markers(text, "inputs", _format_inputs(module))
    return _replace_between_markers(text, "outputs", _format_outputs(module))


def _replace_between_markers(text: str, marker: str, content: str) -> str:
    opening = f"<!-- {marker} -->\n"
    closing = f"<!-- /{marker} -->"
    # With a function as the replacement, `re.sub` does not interpret backslashes in the content.
    return re.sub(f"{opening}.*?{closing}", lambda _: f"{opening}{content}\n{closing}", text, flags=re.DOTALL)


def _format_inputs(module: Path) -> str:
    lines = ["| input | type | default | meaning |", "|---|---|---|---|"]
    variables = blocks(module, "variable")
    source = (module / "variables.tf").read_text(encoding="utf-8")
    for name, variable in variables.items():
        default = _attribute_source(source, name, "default")
        kind = re.sub(r"{.*}", "{…}", _attribute_source(source, name, "type") or "any")
        default_cell = "required" if default is None else f"`{default}`"
        lines.append(f"| `{name}` | `{kind}` | {default_cell} | {_escape_cell(text_of(variable['description']))} |")
    return "\n".join(lines)


def _format_outputs(module: Path) -> str:
    outputs = blocks(module, "output")
    return "\n".join(f"- `{name}`: {text_of(output['description'])}" for name, output in outputs.items())


def _attribute_source(text: str, variable: str, attribute: str) -> str | None:
    """Return an attribute of a variable as it is written; None if it has none."""
    body = re.search(rf'^variable "{variable}" {{$(.*?)^}}$', text, re.MULTILINE | re.DOTALL)
    assert body is not None, variable
    assignment = rf"^  {attribute} += "  # as in "  default     = "
    # The value may span lines. It ends at the next attribute, at an empty line, or at the end of the block.
    value_end = r"(?=\n  \w|\n$|\Z)"
    match = re.search(rf"{assignment}(?P<value>.*?){value_end}", body[1], re.MULTILINE | re.DOTALL)
    return " ".join(match["value"].split()) if match else None


def _escape_cell(text: str) -> str:
    return text.replace("|", "\\|")


def _read_module_block(file: str, name: str) -> str:
    text = (INFRA / file).read_text(encoding="utf-8")
    match = re.search(rf'^module "{name}" {{$.*?^}}$', text, re.MULTILINE | re.DOTALL)
    assert match is not None, f"{file} has no module {name!r}"
    return textwrap.dedent(match[0])


def main() -> None:
    for module in MODULES:
        readme = module / "README.md"
        readme.write_text(render_readme(module, readme.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    main()
