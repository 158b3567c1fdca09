"""Choose the study that a user's own training script takes part in, and build the `Client` for its rounds.

A client consents to a stand-alone federation by an *agreement* in its client.toml, and to a consortium's study by an
*approval* with the answer "ready".
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from fedbucket.client import consent
from fedbucket.client.consortium.approvals import find_approval, has_ended, list_approvals
from fedbucket.client.context import Client
from fedbucket.deployment.runtime.client_side import deployed, member_of
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Opening
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import ConsentRefused, NotFound, SettingsError, UpgradeNeeded
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import ClientSettings, FederationSettings, read_client
from fedbucket.protocol.settings.federation_fields import EXTERNAL
from fedbucket.protocol.settings.reading import read_toml
from fedbucket.protocol.stores import Store, exists
from fedbucket.wording import join_first_few


def _read_site_settings(path: Path) -> ClientSettings:
    """Read a client.toml; raises SettingsError, with the next step, for any part of a study that has not started."""
    if (path / "federation.toml").is_file():
        raise _make_draft_error(path, path / "federation.toml", "is the study's folder")
    content = read_toml(path)
    if "trainer" in content and "client" in content:
        raise _make_draft_error(path, path, "is the study's federation.toml")
    settings = read_client(path)
    draft = path.parent.parent / "federation.toml"
    if settings.state is None and draft.is_file():
        raise _make_draft_error(path, draft, "is a draft, without `state` and the coordinator's bucket")
    return settings


def _make_draft_error(path: Path, federation: Path, finding: str) -> SettingsError:
    problem = (
        f"{finding}: expected one site's settings file. On this machine, run `fedbucket emulate {federation}`, and "
        "connect to a file that it prints. In a consortium, use the file that `fedbucket join` wrote. To rehearse in "
        "one call, use fedbucket.simulate()"
    )
    return SettingsError(str(path), [problem])


class Participant:
    """The client of a client.toml, in its stand-alone federations and its consortiums."""

    def __init__(self, path: Path) -> None:
        self._source = str(path)
        folder = path.resolve().parent
        settings = _read_site_settings(path)
        self.client = deployed(
            settings, folder, data=folder, source=self._source, is_function=False, environment=os.environ
        )
        self._member = member_of(self.client, folder, self._source) if settings.consortium else None

    def open_parent(self, study: str) -> Store:
        """Return the parent bucket of a study or a stand-alone federation."""
        if self._member is not None and keys.consortium_of(study):
            return self._member.open_parent(study)
        return self.client.open_parent(consent.require_agreement(self.client.settings, study))

    def choose_study(self, wanted: str | None) -> str:
        """Return the full name of the study `wanted`.

        If `wanted` is None, choose the only unfinished study with an external trainer. If all such studies have
        finished, choose the one that finished last.

        Raises:
            SettingsError: the client has agreed to no such study, or to several.
        """
        agreed = list(self._list_agreed())
        if wanted is None:
            candidates = list(filter(self._is_external, agreed))
        elif wanted in agreed:
            candidates = [wanted]
        else:  # `wanted` may be the second part of a full name, CONSORTIUM.STUDY
            candidates = [name for name in agreed if name.endswith(f".{wanted}")]
        if not candidates:
            expected = repr(wanted) if wanted else f'a study with trainer = "{EXTERNAL}"'
            problem = (
                f"expected an agreement on, or an approval of, {expected}; "
                f"it has {join_first_few(agreed, most=8) or 'none'}. Run "
                "`fedbucket approve` in a consortium. Tasks and tables are answered by `fedbucket client run`"
            )
            raise SettingsError(self._source, [problem])

        end_times: dict[str, float] = {}
        unfinished = []
        for name in dict.fromkeys(candidates):  # without duplicates
            end_time = self._find_end_time(name)
            if end_time is None:
                unfinished.append(name)
            else:
                end_times[name] = end_time
        if len(unfinished) > 1:
            raise SettingsError(
                self._source, [f"takes part in {join_first_few(unfinished, most=8)}: name the study to answer"]
            )
        if unfinished:
            return unfinished[0]
        return max(end_times, key=lambda name: end_times[name])

    def find_settings(self, study: str) -> FederationSettings | None:
        """Return a study's settings, or None before they are published; raises ConsentRefused for another trainer."""
        try:
            settings = read_settings(self.open_parent(study), study)
        except NotFound:
            return None
        if not settings.is_external:
            raise ConsentRefused(
                f'{study} does not have trainer = "{EXTERNAL}", so it takes no weights from your own code: answer it '
                "with `fedbucket client run`. Nothing was sent"
            )
        return settings

    def prepare(self, study: str) -> Client | None:
        """Send a member's decision on a study to the parent, and return the client for the study's rounds.

        Return None if there is no round to answer, because the study waits for approvals or has finished.

        Raises:
            ConsentRefused: the member has left the study, or it has started without the member.
        """
        if self._member is None or keys.consortium_of(study) is None:
            return self.client
        from fedbucket.client.consortium import relay  # needs the extra "secure"

        relay.send_heartbeats(self._member)
        client = relay.prepare_study(self._member, study)
        if client is not None:
            return client
        if exists(self.open_parent(study), str(keys.Finished(study))):
            return None
        if find_approval(self._member, study) is None or has_ended(self._member, study):
            relay.clean_up(self._member)
            raise ConsentRefused(
                f"{self._member.id} has left {study}, or its approval has expired; nothing more is sent"
            )
        # The opening is the parent's decision on whether to start the study. `ready` lists the members that take part.
        opening = find(self.client.state, str(keys.Opening(study)), Opening)
        if opening is not None and self._member.id not in opening.ready:
            raise ConsentRefused(f"{study} has started without {self._member.id}; nothing was sent")
        return None

    def close(self, study: str) -> None:
        """Delete the masking key of a consortium's finished study, and free the privacy budget reserved for it."""
        if self._member is not None and keys.consortium_of(study):
            from fedbucket.client.consortium import relay

            relay.close_if_finished(self._member, study)

    def _list_agreed(self) -> Iterator[str]:
        yield from (agreement.federation for agreement in self.client.settings.agreement)
        if self._member is not None:
            for membership in self.client.settings.consortium:
                approvals = list_approvals(self._member, membership.name)
                yield from (approval.federation for approval in approvals if approval.answer == "ready")

    def _is_external(self, study: str) -> bool:
        agreement = self.client.settings.agreement_on(study)
        if agreement is not None:
            return agreement.task == EXTERNAL
        # A member keeps a copy of each study's settings in its private state.
        with suppress(NotFound, UpgradeNeeded):
            return read_settings(self.client.state, study).is_external
        return False

    def _find_end_time(self, study: str) -> float | None:
        try:
            return self.open_parent(study).stat(str(keys.Finished(study))).created
        except NotFound:
            return None
