"""A site's side of a validation study, with warnings about columns that do not suit the predictions."""

from fedbucket.client.preflight import PreflightResult
from fedbucket.protocol.notices import Notice, list_warning_texts
from fedbucket.table_models.sums.site import SumSite
from fedbucket.table_models.validation.file_checks import ExclusionCounts


class ValidationSite(SumSite):
    """A site whose preflight also checks the predictions on its own rows."""

    def check(self) -> PreflightResult:
        preflight = super().check()
        warnings = list_warning_texts(self.list_input_warnings())
        return preflight._replace(notes=[*preflight.notes, *warnings])

    def list_input_warnings(self) -> list[Notice]:
        counts = ExclusionCounts(self.table, is_private=self.settings.uses_dp)
        for part in self.table_rows.parts():
            counts.add(part.training)
        notices = self._warn_of_dependence()  # warns if the share of unusable rows depends on the outcome
        for column, text in counts.list_remarks():
            notices.append(Notice("data-doubt", f"{column!r} may not suit the model.", f"{column!r} {text}"))
        return notices
