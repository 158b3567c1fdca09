"""`Study`, which `fedbucket.new` returns."""

import inspect
import io
import re
import sys
import time
import warnings
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO

from fedbucket.api.arguments import naming_arguments, reword_flags
from fedbucket.api.run import Run, require_learning
from fedbucket.extras import require_extra, wrap_user_errors
from fedbucket.files import private_scratch
from fedbucket.protocol import system
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.reports.content.study_notices import list_launch_notices
from fedbucket.reports.render.text import one_line
from fedbucket.reports.runs.folder import read_folder
from fedbucket.studies.propose.preparation import PreparedStudy
from fedbucket.studies.propose.trial_text import drop_default_warning, list_fields, list_left_out
from fedbucket.table_models.proposals.request import ModelRequest

_SILENT_SECONDS = 3  # a shorter run shows no progress
# Advice to edit the [file] section of a client.toml, which a data frame does not have.
_FILE_SECTION_ADVICE = re.compile(
    r"declare (a `factor`|`levels`|`missing[^`]*`)"  # the setting
    r" in \[file\.[^\]]*\]"  # its section, such as [file.columns.age]
    r"( of the client\.toml(?= of ))?"  # the names of the sites stay
)
_LIBRARIES = ("fedbucket", "sklearn", "joblib")  # `warn_caller` skips the stack frames of these packages


class StudyWarning(UserWarning):
    """A warning about a study's protection, or about the reliability of its answer. `args[0]` is the `Notice`.

    Example:
        warnings.simplefilter("error", fedbucket.StudyWarning)
    """


def warn_of(notices: Iterable[Notice]) -> None:
    """Issue a `StudyWarning` for each notice that is more severe than a note."""
    for notice in notices:
        if notice.severity != "note":
            warn_caller(StudyWarning(notice))


def warn_caller(warning: Warning) -> None:
    """Issue a warning that points at the user's own code.

    Python shows the same text only once per source line. If the warning pointed at a line in a library, calls from the
    user's other lines would be silent.
    """
    frame = inspect.currentframe()
    level = 1
    while frame is not None:
        package, _, _ = frame.f_globals.get("__name__", "").partition(".")
        if package not in _LIBRARIES:
            break
        frame = frame.f_back
        level += 1
    warnings.warn(warning, stacklevel=level)


class Study:
    """A table study that is ready to run on this machine. It keeps the rows of data frames in memory.

    Attributes:
        settings: the federation's settings, which the parties would agree on.
        notices: the warnings and notes to read before running it.
        sites: each site's id in results, by its name in the data.
        unused: the columns that it leaves out, each with the reason.

    Example:
        study = fedbucket.new(frame, site="hospital", target="died")
    """

    def __init__(self, prepared: PreparedStudy, request: ModelRequest) -> None:
        assert prepared.trial is not None, "a study that is prepared from tables has a folder to write"
        system.escape_unprintable_output()
        self._trial = prepared.trial  # the content of the study's folder, still in memory
        self._request = request
        self._precision = prepared.precision  # a sentence on the expected width of the confidence intervals
        self.settings = prepared.settings
        self.notices = tuple(self._adapt(notice) for notice in prepared.notices)
        self.sites = dict(prepared.trial.sites.ids)
        self.unused = dict(prepared.trial.proposal.ignored)

    def _adapt(self, notice: Notice) -> Notice:
        """Reword a notice for Python: flags become arguments, and a data frame's file name becomes its site's name."""
        notice = notice.reworded(reword_flags)
        in_memory_tables = self._trial.sites.held_rows  # keyed by the names that their files will get
        if not in_memory_tables:
            return notice
        if notice.code == "no-usable-rows":
            return replace(notice, remedy="Check the inclusion criteria, and its missing values.")
        alternatives = "|".join(re.escape(name) for name in in_memory_tables)
        # Match whole file names only: not directly after a letter, digit, underscore, apostrophe or hyphen.
        file_name_pattern = re.compile(rf"(?<![\w'-])({alternatives})\b")

        def reword_for_frames(text: str) -> str:
            text = _FILE_SECTION_ADVICE.sub("recode the column in the data frame", text)
            return file_name_pattern.sub(lambda match: Path(match[0]).stem, text)

        return notice.reworded(reword_for_frames)

    def __repr__(self) -> str:
        headline, *notes = self._request.describe(self.settings)
        lines = [f"{self.settings.name}: {headline}"]
        lines += [f"  {name:<9}{value}" for name, value in list_fields(self._trial).items()]
        if self._trial.is_made_up:
            lines.append(f"  {'Data':<9}made-up rows, only for a rehearsal")
        lines += [f"  {'Read':<9}{summary}" for summary in self._trial.file_summaries]
        lines += [f"  Left out {text}" for text in list_left_out(self._trial.proposal)]
        notices = drop_default_warning(self.settings, self.notices)
        lines += [*notes, self._precision or "", *(notice.line for notice in notices)]
        return "\n".join(one_line(reword_flags(line)) for line in lines if line)

    def run(
        self,
        *,
        out: str | Path | None = None,
        changes: Mapping[str, Any] | None = None,
        baselines: bool = True,
        quiet: bool = False,
    ) -> Run:
        """Run all sites on this machine, with new noise. No real budget is charged.

        Args:
            out: a new folder that keeps the run, for `fedbucket.open` and `fedbucket verify`. Without it, the results
                last as long as the returned object.
            changes: settings to override, by path, such as {"rounds": 30}.
            baselines: False skips the local-only and pooled models.
            quiet: print no progress.

        Example:
            study.run().export("paper.docx")
        """
        from fedbucket.local.run import run_federation

        if out is not None and Path(out).exists():  # the run there would resume, and it may have used other data
            raise RequestError("out", f"expected a new folder, but {out} exists")
        progress_stream = None if quiet else DelayedStream(sys.stderr, time.monotonic)
        # `naming_arguments` makes errors name Python arguments instead of command-line flags.
        with wrap_user_errors(), naming_arguments(options={}), ExitStack() as cleanup, private_scratch() as scratch:
            if out is None:
                run_folder = cleanup.enter_context(private_scratch()) / "run"
            else:
                run_folder = Path(out)
            input_folder = scratch / self.settings.name  # the settings and rows, which are deleted after the run
            replace(self._trial, folder=input_folder).write()
            file = input_folder / "federation.toml"
            federation = read_folder(file, changes)
            require_extra(federation.kind.run_extra)
            if changes:
                # Issue the warnings that the changes cause. The run prints them too, but in its first seconds, when
                # `DelayedStream` still discards all text. Warnings on the privacy terms come later, with the result.
                old_notices = list_launch_notices(self.settings, with_terms=False)
                new_notices = list_launch_notices(federation.settings, with_terms=False)
                warn_of(self._adapt(notice) for notice in new_notices if notice not in old_notices)

            # A temporary run keeps its buckets in memory (`simulate`), and leaves the report to `Run.export`.
            is_kept = out is not None
            run_federation(
                file,
                run_folder,
                show=progress_stream,
                baselines=baselines,
                simulate=not is_kept,
                changes=changes,
                report=is_kept,
            )
            run = Run(str(run_folder.resolve()), reword=reword_flags)
            require_learning(run)  # raises if the run failed before any round averaged an update
            weakref.finalize(run, cleanup.pop_all().close)  # a temporary folder now lives as long as `run`
        warn_of(notice for notice in run.result.notices if notice not in self.notices)
        return run

    def save(self, folder: str | Path, *, rows: bool = False) -> Path:
        """Write a draft for `fedbucket start` into a new folder, and return its federation.toml.

        Args:
            rows: also write each site's settings, private key and rows, so that `fedbucket run` can run the folder.
                A table that was given as a path is not copied.

        Example:
            study.save("draft")
        """
        trial = replace(self._trial, folder=Path(folder))
        with wrap_user_errors():
            if rows:
                trial.write()
            else:
                trial.write_draft()
        return trial.folder / "federation.toml"


class DelayedStream(io.StringIO):
    """A stream that discards text for its first few seconds and then forwards it to `out`, so short runs are quiet."""

    def __init__(self, out: TextIO, clock: Callable[[], float]) -> None:
        super().__init__()
        self._out = out
        self._clock = clock
        self._start = clock()

    def write(self, text: str) -> int:
        if self._clock() - self._start >= _SILENT_SECONDS:
            print(text, end="", file=self._out, flush=True)
        return len(text)
