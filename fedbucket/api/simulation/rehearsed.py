"""The `Run` that `fedbucket.simulate` returns, which outlives its folder."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedbucket.api.run import Run
from fedbucket.extras import wrap_user_errors
from fedbucket.files import write_file
from fedbucket.output_kinds import WEIGHTS
from fedbucket.protocol.errors import RequestError, SettingsError
from fedbucket.protocol.records import Receipt
from fedbucket.reports.content.baseline_exhibits import tabulate_labels
from fedbucket.reports.content.model_comparison import compare_models
from fedbucket.reports.render.text import describe_comparison, describe_table, wrap_line
from fedbucket.reports.runs.folder import RunFolder


class RehearsedRun(Run):
    """A rehearsal, with its final model in memory.

    Args:
        build_model: a function that builds the user's module.
        is_kept: whether the folder, with its buckets, stays on disk.
    """

    def __init__(self, folder: Path, build_model: Callable[[], Any], *, is_kept: bool) -> None:
        super().__init__(str(folder), tasks={"model": build_model})
        self._final_model = RunFolder(folder).model.read_bytes()
        self._is_kept = is_kept

    def describe(self) -> list[str]:
        """Return the comparison, the notes and the privacy statement, as lines for a terminal."""
        run = self._recorded.run
        opening = self._recorded.result.comparison
        in_full = compare_models(run, is_rehearsal=True, with_other_metrics=True)
        lines = [""]
        if opening and in_full:
            lines += describe_comparison(replace(in_full, findings=opening.findings))
        else:
            for text in (self.result.answer or self.ending, *self._recorded.result.context):
                lines += wrap_line(text)
        for table in tabulate_labels(run):
            lines += describe_table(table)
        lines.append("")
        notes = [notice.line for notice in self.result.notices if notice.severity == "note"]
        for text in (*notes, f"Privacy: {self.result.privacy}"):
            lines += wrap_line(text)
        return lines

    def export(self, path: str | Path) -> Path:
        path = Path(path)
        if path.suffix == ".onnx":
            raise RequestError("path", "only a table model exports to ONNX: use torch.onnx.export on run.model()")
        if path.suffix != ".safetensors":
            return super().export(path)
        with wrap_user_errors():
            path.parent.mkdir(parents=True, exist_ok=True)
            write_file(path, self._final_model, WEIGHTS)
        return path

    def _read_model(self, round_: int | None) -> bytes:
        if round_ in (None, len(self.rounds)):
            return self._final_model
        self._require_kept("earlier models")
        return super()._read_model(round_)

    def _read_receipts(self) -> Iterator[Receipt]:
        self._require_kept("receipts")
        return super()._read_receipts()

    def _require_kept(self, wanted: str) -> None:
        if not self._is_kept:
            raise SettingsError("simulate()", [f"keeps {wanted} only if you pass a folder as `out`"])
