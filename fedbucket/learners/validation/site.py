"""A site of a validation."""

from fedbucket.client.preflight import PreflightResult
from fedbucket.exchange.notices import Notice, list_warning_texts
from fedbucket.learners.sums.site import SumSite
from fedbucket.learners.validation.file_checks import list_remarks
from fedbucket.tables.exclusions import warn_of_dependence


class ValidationSite(SumSite):
    """Also tells the site's people what its own rows show about the predictions."""

    def check(self) -> PreflightResult:
        checked = super().check()
        return checked._replace(notes=[*checked.notes, *list_warning_texts(self.list_input_warnings())])

    def list_input_warnings(self) -> list[Notice]:
        biased = warn_of_dependence(self.table, self.split.training, self._read_summed_rows())
        return list(biased) + [
            Notice("data-doubt", f"{remark.column!r} may not suit the model.", f"{remark.column!r} {remark.text}")
            for remark in list_remarks(self.table, self.split.training)
        ]
