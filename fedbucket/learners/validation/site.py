"""A site of a validation."""

from fedbucket.client.preflight import PreflightResult
from fedbucket.learners.sums.site import SumSite
from fedbucket.learners.validation.file_checks import RowCounts
from fedbucket.protocol.notices import Notice, list_warning_texts


class ValidationSite(SumSite):
    """Also tells the site's people what its own rows show about the predictions."""

    def check(self) -> PreflightResult:
        checked = super().check()
        return checked._replace(notes=[*checked.notes, *list_warning_texts(self.list_input_warnings())])

    def list_input_warnings(self) -> list[Notice]:
        counts = RowCounts(self.table)
        for part in self.table_rows.parts():
            counts.add(part.training)
        return self._warn_of_dependence() + [
            Notice("data-doubt", f"{remark.column!r} may not suit the model.", f"{remark.column!r} {remark.text}")
            for remark in counts.list_remarks()
        ]
