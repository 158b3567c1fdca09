"""The parent's side of membership: creating a consortium, and publishing its member lists.

A *card* is the signed file with which a site asks to join. It holds the site's entry for the member list.
"""

from collections.abc import Callable, Collection, Sequence

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.invitations import Card
from fedbucket.protocol.consortium.records import MemberEntry, Members, list_member_lists, read_members
from fedbucket.protocol.errors import AlreadyExists, SettingsError
from fedbucket.protocol.outages import is_folder
from fedbucket.protocol.settings import check_identifier, validate
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.stores.create_only import require_create_only


def draft_consortium(store: Store, name: str, random_bytes: Callable[[int], bytes]) -> Members:
    """Return a consortium's newest member list, or an unpublished empty one with a new id.

    Raises:
        SettingsError: the name is invalid, or a stand-alone federation already has it.
    """
    check_identifier(name)
    if exists(store, str(keys.Settings(name))):
        raise SettingsError("--name", [f"{name} is a stand-alone study in {store.url}: choose another name"])
    return read_members(store, name) or Members(consortium=name, id=random_bytes(32).hex(), members=())


def create_consortium(store: Store, members: Members) -> None:
    """Publish member list 0, which reserves the name, unless the consortium exists."""
    if not list_member_lists(store, members.consortium):
        # Write a test object, to check that the bucket refuses to overwrite it.
        probe_name = members.id[:12]  # any random name will do, and the consortium's id is random
        require_create_only(store, prefix=keys.public(members.consortium), name=probe_name)
        _publish(store, members, number=0)


def name_coordinator(members: Members, organisation: str | None) -> Members:
    """Return the member list with `organisation` as its coordinator, or unchanged for None; raises SettingsError."""
    if organisation is None:
        return members
    content = members.model_dump(mode="json") | {"coordinator": organisation}
    return validate(Members, content, "--coordinator")


def find_consortium(store: Store, name: str | None) -> Members:
    """Return the newest member list of a consortium, or of the bucket's only one; raises SettingsError."""
    if name is not None:
        check_identifier(name)
        members = read_members(store, name)
        if members is not None:
            return members
    names = list_consortiums(store)
    if name is None and len(names) == 1:
        return find_consortium(store, names[0])
    if not names:
        checks = "--parent and that the shared folder is mounted" if is_folder(store) else "--parent"
        raise SettingsError(store.url, [f"has no consortium: check {checks}, or create one with `fedbucket invite`"])
    if name:
        problem = f"has no consortium {name!r}"
    else:
        problem = "has several consortiums: choose one with --consortium"
    raise SettingsError(store.url, [f"{problem}; it has {', '.join(names)}"])


def list_consortiums(store: Store) -> list[str]:
    """Return the names of a parent bucket's consortiums, sorted."""
    return sorted(folder for folder in store.folders() if list_member_lists(store, folder))


def change_members(
    current: Members, cards: Sequence[Card], replaced: Collection[str] = (), removed: Collection[str] = ()
) -> Members:
    """Return the member list with these cards, and without the removed members. Nothing is published.

    Args:
        replaced: the members whose card may have a new signing key.

    Raises:
        SettingsError: with every card or id that cannot be accepted.
    """
    entries = {member.id: member for member in current.members}
    ids = [card.member.id for card in cards]
    problems = []
    for card in cards:
        problem = _find_card_problem(current, card, replaced)
        if problem:
            problems.append(problem)
    for client in sorted(set(ids)):
        distinct_entries = {card.member for card in cards if card.member.id == client}
        if len(distinct_entries) > 1:
            problems.append(f"{client}: expected one card, got {ids.count(client)} that differ")
    former_remedy = "To withdraw a former member from its studies, pass --yes without --remove"
    problems += [f"--remove {client}: is not a member. {former_remedy}" for client in removed if client not in entries]
    problems += [f"--remove {client}: its card is given too" for client in removed if client in ids]
    problems += [f"--replace {client}: expected its new card" for client in replaced if client not in ids]
    if problems:
        raise SettingsError(current.consortium, [*problems, "nothing was changed"])

    entries |= {card.member.id: card.member for card in cards}
    remaining_ids = [client for client in sorted(entries) if client not in removed]
    members = [entries[client].model_dump() for client in remaining_ids]
    return validate(Members, current.model_dump() | {"members": members}, current.consortium)


def publish_members(store: Store, current: Members, changed: Members) -> None:
    """Publish `changed` as the next member list, unless it equals `current`.

    Raises:
        SettingsError: another command has published a member list since `current` was read.
    """
    if changed == current:
        return
    # Take the number first. If another command then publishes a list, either the comparison or the write fails.
    number = list_member_lists(store, current.consortium)[-1].number
    if read_members(store, current.consortium) != current:
        raise _race_error(current)
    _publish(store, changed, number + 1)


def describe_changes(current: Members, changed: Members) -> list[str]:
    """Return one line per member of either list, which says how the member's entry has changed."""
    before = {member.id: member for member in current.members}
    after = {member.id: member for member in changed.members}
    lines = []
    for client in sorted(before.keys() | after.keys()):
        change = _describe_change(before.get(client), after.get(client))
        lines.append(f"{client}: {change}")
    return lines


def _describe_change(before: MemberEntry | None, after: MemberEntry | None) -> str:
    if after is None:
        return "removed"
    if before is None:
        change = "admitted"
    elif before.signing_key != after.signing_key:
        change = "new signing key"
    elif before == after:
        change = "unchanged"
    else:
        change = "updated"
    inbox = f"inbox {after.inbox}" if after.inbox else "no inbox"
    return f"{change} ({after.examples or 'no'} declared examples, {inbox})"


def _find_card_problem(current: Members, card: Card, replaced: Collection[str]) -> str | None:
    """Return why a card is refused: it is for another consortium, or has an unconfirmed new key. Otherwise None."""
    client = card.member.id
    key = card.member.signing_key
    remedy = "send it this consortium's invitation"
    if card.consortium != current.consortium:
        return f"{client}: its card is for another consortium, {card.consortium!r}: {remedy}"
    if card.id != current.id:  # the consortium's random id, not the member's
        return f"{client}: its card is for another consortium, of the same name: {remedy}"
    has_new_key = client in current.signing_keys and current.signing_keys[client] != key
    if has_new_key and client not in replaced:
        return (
            f"{client}: is a member with another signing key. Confirm with its people that the card is theirs, then "
            f"add --replace {client}"
        )
    return None


def _publish(store: Store, members: Members, number: int) -> None:
    try:
        store.create(str(keys.Members(members.consortium, number)), members.to_bytes())
    except AlreadyExists as error:
        raise _race_error(members) from error


def _race_error(members: Members) -> SettingsError:
    return SettingsError(members.consortium, ["another command has just changed the member list: rerun this one"])
