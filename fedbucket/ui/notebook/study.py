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

from fedbucket.extras import own_errors, require_extra
from fedbucket.files import private_scratch
from fedbucket.learners.proposals.request import ModelRequest
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.reports.content.study_notices import list_launch_notices
from fedbucket.reports.render.text import one_line
from fedbucket.reports.runs.folder import read_folder
from fedbucket.reports.runs.run import Run, require_learning
from fedbucket.studies.propose.preparation import PreparedStudy
from fedbucket.studies.propose.trial_text import list_fields, list_left_out
from fedbucket.ui.notebook.arguments import naming_arguments, reword_flags

_SILENT_SECONDS = 3  # a shorter run shows no progress
_DECLARATION = re.compile(r"declare (a `factor`|`levels`|`missing[^`]*`) in \[file\.[^\]]*\]( of the client of \S+)?")
_LIBRARIES = ("fedbucket", "sklearn", "joblib")


class StudyWarning(UserWarning):
    """A notice on a study's protection, or on the truth of its answer. `args[0]` is the `Notice`.

    Example:
        warnings.simplefilter("error", fedbucket.StudyWarning)
    """


def warn_of(notices: Iterable[Notice]) -> None:
    """Issue each notice that is more than a note, at the line that called the package."""
    for notice in notices:
        if notice.severity != "note":
            warn_caller(StudyWarning(notice))


def warn_caller(warning: Warning) -> None:
    """Warn at the user's own line. Python shows a text once per line, so a line of ours would hide later ones."""
    frame = inspect.currentframe()
    level = 1
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
        frame = frame.f_back
        level = level + 1
    warnings.warn(warning, stacklevel=level)


class Study:
    """A table study that is ready to run on this machine. It keeps the rows of data frames in memory.

    Attributes:
        settings: what the parties would agree on.
        notices: what to know before running it.
        sites: each site's id in results, by its name in the data.
        unused: the columns that it leaves out, each with the reason.

    Example:
        study = fedbucket.new(frame, site="hospital", target="died")
    """

    def __init__(self, prepared: PreparedStudy, request: ModelRequest) -> None:
        assert prepared.trial is not None, "tables give a trial"
        self._trial = prepared.trial
        self._request = request
        self._precision = prepared.precision
        self.settings = prepared.settings
        self.notices = tuple(self._adapt(notice) for notice in prepared.notices)
        self.sites = dict(prepared.trial.sites.ids)
        self.unused = dict(prepared.trial.proposal.ignored)

    def _adapt(self, notice: Notice) -> Notice:
        """Return a notice without flags, and without the files that stand for a data frame."""
        notice = notice.reworded(reword_flags)
        files = self._trial.sites.held_rows
        if not files:
            return notice
        if notice.code == "no-usable-rows":
            return replace(notice, remedy="Check the inclusion criteria, and its missing values.")
        notice = notice.reworded(lambda text: _DECLARATION.sub("recode the column in the data frame", text))
        file_name = re.compile(rf"(?<![\w'-])({'|'.join(map(re.escape, files))})\b")
        return notice.reworded(lambda text: file_name.sub(lambda found: Path(found[0]).stem, text))

    def __repr__(self) -> str:
        headline, *notes = self._request.describe(self.settings)
        lines = [f"{self.settings.name}: {headline}"]
        lines += [f"  {name:<9}{value}" for name, value in list_fields(self._trial).items()]
        lines += [f"  Left out {text}" for text in list_left_out(self._trial.proposal)]
        lines += [*notes, self._precision or "", *(notice.line for notice in self.notices)]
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
            changes, baselines, quiet: as in `fedbucket.run`.

        Example:
            study.run().export("paper.docx")
        """
        from fedbucket.local.run import run_federation

        if out is not None and Path(out).exists():  # a resumed run could show the result of other rows
            raise RequestError("out", f"expected a new folder, but {out} exists")
        show = None if quiet else DelayedStream(sys.stderr, time.monotonic)
        with own_errors(), naming_arguments({}), ExitStack() as results, private_scratch() as scratch:
            if out is None:
                place = results.enter_context(private_scratch()) / "run"
            else:
                place = Path(out)
            folder = scratch / self.settings.name
            replace(self._trial, folder=folder).write()
            file = folder / "federation.toml"
            changed = read_folder(file, changes)
            require_extra(changed.kind.run_extra)
            if changes:  # progress starts too late to show what they entail
                before, after = (
                    list_launch_notices(each, with_terms=False) for each in (self.settings, changed.settings)
                )
                warn_of(self._adapt(notice) for notice in after if notice not in before)
            is_kept = out is not None  # otherwise `Run.export` renders the report on request
            run_federation(
                file, place, show=show, baselines=baselines, simulate=not is_kept, changes=changes, report=is_kept
            )
            run = Run(str(place.resolve()), reword=reword_flags)
            require_learning(run)
            weakref.finalize(run, results.pop_all().close)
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
        with own_errors():
            if rows:
                trial.write()
            else:
                trial.write_draft()
        return trial.folder / "federation.toml"


class DelayedStream(io.StringIO):
    """Passes text on to `out`, except in its first seconds."""

    def __init__(self, out: TextIO, clock: Callable[[], float]) -> None:
        super().__init__()
        self._out = out
        self._clock = clock
        self._start = clock()

    def write(self, text: str) -> int:
        if self._clock() - self._start >= _SILENT_SECONDS:
            print(text, end="", file=self._out, flush=True)
        return len(text)
