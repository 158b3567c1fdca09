"""What differs between two studies, in words for people who do not know the settings."""

import json
import tomllib
from collections.abc import Iterator
from typing import Any, NamedTuple

from fedbucket.protocol.settings import FederationSettings, by_path
from fedbucket.protocol.settings.tables.models import REPORTS

_NAMES = {
    "rounds": "The number of fitting rounds",
    "privacy.epsilon": "The privacy loss ε",
    "privacy.delta": "The privacy parameter δ",
    "privacy.unit": "The protected unit",
    "privacy.mechanism": "The privacy mechanism",
    "round.quorum": "The number of clients that a round needs",
    "round.deadline": "A round's deadline, in seconds,",
    "round.sample": "The number of clients that a round asks",
    "secure_aggregation.colluding": "The number of clients that may collude with the parent",
    "metrics.share": "The sharing of local metrics",
    "study.coordinator": "The coordinating organisation",
    "study.table": "The name of the table",
    "study.task_sha256": "The digest of the task's code",
    "study.wait": "The longest wait, in seconds,",
    "table.model": "The model",
    "table.target": "The predicted column",
    "table.person": "The column that identifies a person",
    "table.noun": "The word for one row",
    "table.survival.grid": "The time grid",
}
_SHOWN_ELSEWHERE = {"name", "study.members_sha256", "study.purpose"}


class Change(NamedTuple):
    """One difference: a sentence, and the setting with both values if it is a single one."""

    sentence: str
    setting: str | None = None

    def __str__(self) -> str:
        if self.setting:
            return f"{self.sentence} ({self.setting})"
        return self.sentence


def parse_value(written: str) -> Any:
    """Return a setting's new value, which is TOML, or else text that needs no quotes, or a number like .1."""
    try:
        return tomllib.loads(f"value = {written}")["value"]
    except tomllib.TOMLDecodeError:
        if written[:1] == "." and written[1:].isdecimal():
            return float(f"0{written}")
        return written


def find_changes(earlier: FederationSettings, later: FederationSettings) -> dict[str, tuple[Any, Any]]:
    """Return the old and the new value of each setting that differs, by its path."""
    old, new = (by_path(settings.model_dump(mode="json")) for settings in (earlier, later))
    paths = sorted((old.keys() | new.keys()) - _SHOWN_ELSEWHERE, key=lambda path: (path.startswith("client."), path))
    repeats_id = {path for path in paths if path.startswith("client.") and path.endswith(".id")}
    return {
        path: (old.get(path), new.get(path))
        for path in paths
        if old.get(path) != new.get(path) and path not in repeats_id
    }


def describe_changes(
    earlier: FederationSettings, later: FederationSettings, longest: int | None = None
) -> list[Change]:
    """Return every difference.

    Args:
        longest: characters after which a value is cut in a sentence.
    """
    whole = dict(_describe_parts(earlier, later))
    changes = [Change(sentence) for sentence in whole.values()]
    for path, (old, new) in find_changes(earlier, later).items():
        if path not in whole and not path.startswith(tuple(f"{part}." for part in whole)):
            setting = f"{path}: {_as_json(old)} → {_as_json(new)}"
            changes.append(Change(f"{_name(path)} {_describe_step(old, new, longest)}", setting))
    return changes


def _describe_parts(earlier: FederationSettings, later: FederationSettings) -> Iterator[tuple[str, str]]:
    """Yield the path and a sentence for each part that was added, removed or replaced as a whole."""
    if earlier.study and later.study and earlier.study.purpose != later.study.purpose:
        yield "study.purpose", "The purpose is new"
    for client in sorted({*earlier.roster} ^ {*later.roster}):
        yield f"client.{client}", f"{client} is {'added' if client in later.roster else 'left out'}"
    if (earlier.secure_aggregation is None) != (later.secure_aggregation is None):
        yield "secure_aggregation", f"Secure aggregation is now {'on' if later.secure_aggregation else 'off'}"
    if (earlier.guarantee is None) != (later.guarantee is None):
        yield "privacy", f"Differential privacy is now {'on' if later.guarantee else 'off'}"
    validations = [each.table and each.table.validation for each in (earlier, later)]
    if (validations[0] is None) != (validations[1] is None):
        yield "table.validation", f"It {'now' if validations[1] else 'no longer'} validates given predictions"
    if later.table and later.table.model in REPORTS and earlier.table and earlier.table.model not in REPORTS:
        yield "rounds", "Nothing is fitted"
    if later.table and later.table.per_site and not (earlier.table and earlier.table.per_site):
        yield "table.per_site", "Each site's own figures are now published"
    for setting, part in (("pairs", "pairwise interactions"), ("site_effects", "an effect per site")):
        had, has = (bool(getattr(each.table, setting, False)) for each in (earlier, later))
        if had != has:
            yield f"table.{setting}", f"It {'now' if has else 'no longer'} asks for {part}"
    before, after = (each.table.columns if each.table else {} for each in (earlier, later))
    for name in sorted(before.keys() ^ after.keys()):
        yield f"table.columns.{name}", f"The column {name!r} is {'now' if name in after else 'no longer'} read"
    old, new = (each.table.include if each.table else {} for each in (earlier, later))
    for name in sorted(old.keys() | new.keys()):
        if name not in new:
            yield f"table.include.{name}", f"Rows no longer need {old[name].describe(name)}"
        elif old.get(name) != new[name]:
            yield f"table.include.{name}", f"Rows now need {new[name].describe(name)}"


def _name(path: str) -> str:
    owner, _, last = path.rpartition(".")
    words = last.replace("_", " ")
    if path.startswith("client."):
        return f"The {'declared number of ' * last.endswith('examples')}{words} of {owner.removeprefix('client.')}"
    if path.startswith("table.columns."):
        return f"For the column {owner.removeprefix('table.columns.')!r}, the setting “{words}”"
    return _NAMES.get(path, f"The {owner.rpartition('.')[2].replace('_', ' ')} setting “{words}”")


def _describe_step(old: Any, new: Any, longest: int | None) -> str:
    def show(value: Any) -> str:
        text = _as_json(value).removesuffix(".0")
        if longest and len(text) > longest:
            return f"{text[:longest]}…"
        return text

    if old is None or new is None:
        if old is None:
            return f"is now {show(new)}"
        return "is no longer set"
    are_numbers = type(old) in (int, float) and type(new) in (int, float)
    verb = ("rises" if new > old else "falls") if are_numbers else "changes"
    return f"{verb} from {show(old)} to {show(new)}"


def _as_json(value: Any) -> str:
    if value is None:
        return "unset"
    return json.dumps(value, ensure_ascii=False)
