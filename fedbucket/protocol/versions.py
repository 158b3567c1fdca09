"""Record the version of fedbucket that a study needs, in a form that parties with older versions can read."""

import re
from typing import Annotated

from pydantic import ConfigDict, Field, ValidationError

from fedbucket._version import __version__
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Message, find, sha256
from fedbucket.protocol.errors import InvalidDocument, UpgradeNeeded
from fedbucket.protocol.settings import FederationName, Identifier
from fedbucket.protocol.stores import Store

Version = Annotated[str, Field(pattern=r"^[0-9]{1,6}(\.[0-9]{1,6}){2}[0-9a-z.+-]{0,40}$")]

# The types of pydantic error that occur if a newer version has added a setting, added a value or raised a limit.
_SIGNS_OF_NEWER = {"extra_forbidden", "literal_error", "enum", "union_tag_invalid", "less_than_equal"}


class Extensible(Message):
    """A document that parties of all versions read. A later version may add fields, which are ignored."""

    model_config = ConfigDict(extra="ignore")


class Requirement(Extensible):
    """`public/version.json`: the version that has proposed a study. No party with an older one takes part.

    Attributes:
        roster: the study's clients. A member that cannot parse the study's settings can still see if it is among them.
    """

    federation: FederationName
    version: Version
    roster: tuple[Identifier, ...]


def parse_version(version: str) -> tuple[int, ...]:
    """Return a version's leading numbers, for comparisons: "0.10.2rc1" gives (0, 10, 2)."""
    numbers = re.match(r"[0-9]+(\.[0-9]+)*", version)
    if numbers:
        return tuple(map(int, numbers[0].split(".")))
    return ()


def is_older(version: str, other: str) -> bool:
    """Return whether `version` precedes `other`."""
    return parse_version(version) < parse_version(other)


def read_requirement(store: Store, federation: str) -> Requirement | None:
    """Return a study's version requirement; None outside a consortium, or if version 0.2.0 proposed the study."""
    return find(store, str(keys.RequiredVersion(federation)), Requirement)


def require_version(store: Store, federation: str) -> None:
    """Raise UpgradeNeeded if a study needs a later version of fedbucket than the installed version."""
    requirement = read_requirement(store, federation)
    if requirement is not None and is_older(__version__, requirement.version):
        problem = (
            f"{federation} needs fedbucket {requirement.version}, and this is {__version__}: upgrade it to take part"
        )
        settings_sha256 = sha256(store.read(str(keys.Settings(federation))))
        raise UpgradeNeeded(problem, settings_sha256, requirement.roster)


def raise_if_written_by_newer_version(store: Store, federation: str, data: bytes, error: InvalidDocument) -> None:
    """Raise UpgradeNeeded if a later version probably wrote the settings `data`, whose parsing raised `error`."""
    require_version(store, federation)
    # The study does not state that it needs a later version, so judge by the kind of error.
    cause = error.__cause__
    if not isinstance(cause, ValidationError):
        return
    if any(detail["type"] in _SIGNS_OF_NEWER for detail in cause.errors()):
        requirement = read_requirement(store, federation)
        roster = requirement.roster if requirement else None
        problem = f"{error}. A newer version of fedbucket than {__version__} probably wrote this: upgrade to take part"
        raise UpgradeNeeded(problem, sha256(data), roster) from error
