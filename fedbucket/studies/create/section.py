"""Format the `[table]` section for people to read and edit, with one line per column."""

from collections.abc import Iterator, Mapping
from typing import Any

import tomlkit

from fedbucket.protocol.settings import Table

_IN_A_LINE = 6  # names
_LEARNED = """\
# Of these columns the range or the levels come from somebody's data. Agree on public ones, and take the names out; or
# let `fedbucket statistics` put ranges and levels with noise in their place.
"""


def section(table: Table, ignored: Mapping[str, str] | None = None) -> str:
    """Return a `[table]` section as TOML.

    Args:
        ignored: why each ignored column is left out.
    """
    lines = ["[table]", *_format_settings(table)]
    lines += [f"# {_toml(name)} {reason}" for name, reason in (ignored or {}).items()]
    lines.append(f"ignore = {_list(table.ignore)}")
    if table.learned:
        lines.append(f"{_LEARNED}learned = {_list(table.learned)}")
    for name, own in table.sections.items():
        lines += _format_section(f"table.{name}", own.model_dump(mode="json", exclude_none=True))
    if table.baseline is not None:
        lines += _format_section("table.baseline", table.baseline.model_dump(mode="json", exclude_none=True))
    for name, by_column in (("include", table.include), ("columns", table.columns)):
        if by_column:
            lines += ["", f"[table.{name}]"]
            lines += [f"{_key(column)} = {_inline(each.model_dump(mode='json'))}" for column, each in by_column.items()]
    return "\n".join(lines) + "\n"


def _format_settings(table: Table) -> Iterator[str]:
    """Yield a line for each single value that the published settings have."""
    comments = {"per_site": "         # every party sees each site's own figures"}
    comments["outcome_required"] = "  # the target was guessed, so counts and baseline tables keep rows without it"
    comments["pairs"] = '          # pairwise interactions: true, false, or "auto" if the rows and the noise allow them'
    comments["site_effects"] = "     # an intercept per site, which shows each site's size and outcome rate"
    comments["link"] = '            # effects are factors; with "identity" they add up'
    comments["never_negative"] = "   # no prediction is below 0"
    comments["event_first"] = "      # predictions list the event, which is the target's last level, first"
    if not table.uses_sums:
        comments["model"] = '          # or "mlp", with a hidden layer'
    for name, value in table.model_dump(mode="json").items():
        if not isinstance(value, dict | list):
            yield f"{name} = {_toml(value)}{comments.get(name, '')}"


def _format_section(path: str, content: Mapping[str, Any]) -> list[str]:
    """Return the lines of a model's own section, followed by those of its subsections."""
    lines = ["", f"[{path}]"]
    lines += [f"{_key(name)} = {_toml(value)}" for name, value in content.items() if not isinstance(value, dict)]
    for name, value in content.items():
        if isinstance(value, dict):
            lines += _format_section(f"{path}.{_key(name)}", value)
    return lines


def replaced(text: str, table: Table) -> str:
    """Return a federation.toml in which the learned columns are replaced by those of `table`."""

    def as_item(written: str) -> Any:
        return tomlkit.parse(f"item = {written}")["item"]

    document = tomlkit.parse(text if table.learned else text.replace(_LEARNED, ""))
    own: Any = document["table"]
    for name in own["learned"]:
        own["columns"][name] = as_item(_inline(table.columns[name].model_dump(mode="json")))
    if table.learned:
        own["learned"] = as_item(_list(table.learned))
    else:
        del own["learned"]
    return tomlkit.dumps(document)


def _inline(column: Mapping[str, Any]) -> str:
    return "{ " + ", ".join(f"{name} = {_toml(value)}" for name, value in column.items() if value is not None) + " }"


def _list(names: tuple[str, ...]) -> str:
    """Return names as an array, on several lines if they are many."""
    if len(names) <= _IN_A_LINE:
        return f"[{', '.join(map(_toml, names))}]"
    lines = (names[start : start + _IN_A_LINE] for start in range(0, len(names), _IN_A_LINE))
    return "[\n" + "".join(f"    {', '.join(map(_toml, line))},\n" for line in lines) + "]"


def _key(name: str) -> str:
    return tomlkit.key(name).as_string()


def _toml(value: Any) -> str:
    """Return a string, a number or a list of them as TOML; whole numbers have no decimal point."""
    return str(tomlkit.item(_shorten_numbers(value)).as_string())


def _shorten_numbers(value: Any) -> Any:
    if isinstance(value, list):
        return [_shorten_numbers(each) for each in value]
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e15:
        return int(value)
    return value
