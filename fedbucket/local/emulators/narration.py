"""One line for each event of an emulated federation, from its new objects and from the functions' logs."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from fedbucket.local.emulators.results import parse_log_line
from fedbucket.local.progress import Progress
from fedbucket.protocol import keys
from fedbucket.protocol.endings import VOID_REASONS
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import final_reason, open_model, participants
from fedbucket.protocol.records import Receipt, Summary
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.wording import join_first_few

_DUPLICATE_ANSWER = "answered first, and its answer is kept"  # harmless, and frequent with the emulator's timers
_REJECTION = ": rejected, "  # marks a log line about a rejected upload, which `Narrator` already reports
_MAX_NAMED_SITES = 6


class Narrator:
    """Describes the objects of one federation, in the order of their creation.

    Args:
        progress: if given, it takes the place of the routine lines after the first round.
        is_brief: without `progress`, a routine round after the first gets only the line of its model.
    """

    def __init__(
        self, parent: Store, settings: FederationSettings, progress: Progress | None = None, is_brief: bool = False
    ) -> None:
        self._is_brief = is_brief or progress is not None
        self._progress = progress
        self._recorded: dict[int, set[str]] = {}  # the sites whose upload is recorded, by round
        self._parent = parent
        self._settings = settings
        self._counts: Counter[tuple[str, int]] = Counter()  # by kind of event and round
        self._answers: set[keys.Answer] = set()
        self._open_round = 0

    def describe(self, event: ObjectCreated) -> str | None:
        """Return the line for a new object; None if it needs none."""
        key = keys.parse(event.key)
        if getattr(key, "federation", None) != self._settings.name:
            return None
        if isinstance(key, keys.Model):
            return self._describe_model(key)
        if isinstance(key, keys.Ticket | keys.Answer | keys.Receipt | keys.UnmaskRequest | keys.Summary):
            text = self._describe_step(key)
            if text is not None:
                return f"{self._name_round(key.round)}: {text}"
        return None

    def _describe_model(self, key: keys.Model) -> str | None:
        self._open_round = key.round
        is_final = final_reason(open_model(self._parent, key.federation, key.round)) is not None
        if self._progress is not None and key.round > 0:
            self._progress.evaluated(key.round - 1, metrics={})
            self._progress.start(key.round)  # the first round is not timed, because it waits for the sites to start
        if is_final:
            consequence = "it is the final model"
        elif self._progress is not None and self._is_abridged(key.round - 1):
            return None
        else:
            consequence = f"{self._name_round(key.round)} is open"
        return f"model {key.round} written: {consequence}"

    def _describe_step(self, key: keys.Key) -> str | None:
        """Describe a round's new object, or return None. Only the first ticket and first unmask request get a line."""
        match key:
            case keys.Ticket():
                if self._increment("ticket", key.round) > 1 or self._is_abridged(key.round):
                    return None
                clients = participants(self._parent, self._settings, key.round)
                return f"sites triggered: {join_first_few(clients, _MAX_NAMED_SITES)}"
            case keys.UnmaskRequest():
                if self._increment("request", key.round) > 1 or self._is_abridged(key.round):
                    return None
                return "sites asked to unmask the sum"
            case keys.Answer():
                return self._describe_ignored(key)
            case keys.Receipt():
                receipt = Receipt.from_bytes(self._parent.read(str(key)), str(key))
                return self._describe_receipt(receipt)
            case keys.Summary():
                summary = Summary.from_bytes(self._parent.read(str(key)), str(key))
                if self._is_abridged(key.round) and len(summary.averaged) == self._settings.clients_per_round:
                    return None
                return _describe_summary(summary, self._settings.clients_per_round)
        return None

    def _describe_ignored(self, key: keys.Answer) -> str | None:
        """Describe an upload that is late, or repeated after its round opened; return None for any other upload."""
        is_repeated = key in self._answers
        self._answers.add(key)
        if key.round > self._open_round:  # the upload is for a round that has not opened yet
            return None
        if is_repeated:
            sentence = f"{key.client} overwrote its upload, which a real bucket refuses"
            return Notice("unused-update", sentence, detail="The first verdict stands").line
        if key.round < self._open_round:
            return f"upload of {key.client} ignored: the round has closed"
        return None

    def _describe_receipt(self, receipt: Receipt) -> str | None:
        if receipt.outcome == "withdrawn":
            return f"{receipt.client} skips the round"
        if receipt.outcome == "rejected":
            return f"upload of {receipt.client} rejected, {receipt.code}: {receipt.detail}"
        recorded = self._recorded.setdefault(receipt.round, set())
        recorded.add(receipt.client)
        if not self._is_abridged(receipt.round):
            return f"upload of {receipt.client} recorded ({len(recorded)} of {self._settings.clients_per_round})"
        if self._progress is not None:
            self._progress.answered(receipt.round, recorded, participants(self._parent, self._settings, receipt.round))
        return None

    def _is_abridged(self, round_: int) -> bool:
        return self._is_brief and round_ > 0

    def _increment(self, kind: str, round_: int) -> int:
        """Count one more event of this kind in a round, and return the new count."""
        self._counts[kind, round_] += 1
        return self._counts[kind, round_]

    def _name_round(self, round_: int) -> str:
        return f"round {round_ + 1}/{self._settings.total_rounds}"


def _describe_summary(summary: Summary, asked: int) -> str:
    if summary.averaged:
        return f"averaged {len(summary.averaged)} of {asked} updates"
    if summary.finished == "stopped":
        reason = "stopped"
    else:
        reason = summary.void_because or "quorum"  # only secure aggregation records a reason
    return f"void, so the weights stay unchanged: {VOID_REASONS[reason]}"


class LogFollower:
    """Reads the warnings and errors that the functions append to their logs."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._offsets: Counter[Path] = Counter()  # the bytes of each log that have been read
        self._reported_lines: set[str] = set()

    def read_new(self) -> Iterator[tuple[bool, str]]:
        """Yield whether each new message is an error, and its line. A retry's identical message is left out."""
        for path in sorted(self._logs.glob("*.log")):
            with path.open("rb") as file:
                file.seek(self._offsets[path])
                complete_lines, newline, _unfinished_line = file.read().rpartition(b"\n")
            self._offsets[path] += len(complete_lines + newline)
            for text in complete_lines.decode(errors="replace").split("\n"):
                yield from self._select(path.stem, text)

    def _select(self, party: str, text: str) -> Iterator[tuple[bool, str]]:
        """Yield (is_error, line) for each fedbucket warning or error in a log line that has not been reported yet."""
        for record in parse_log_line(text):  # processes that share a log can write into the same line
            severity = record.get("severity")
            message = str(record.get("message"))
            is_ours = str(record.get("logger")).startswith("fedbucket")
            is_reportable = is_ours and severity in {"WARNING", "ERROR"} and _REJECTION not in message
            if not is_reportable or _DUPLICATE_ANSWER in message:
                continue
            sender = "the coordinator" if party == "parent" else party
            line = f"{str(severity).lower()} from {sender}: {message}"
            if line not in self._reported_lines:
                self._reported_lines.add(line)
                yield severity == "ERROR", line
