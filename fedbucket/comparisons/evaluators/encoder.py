"""Score a classifier on embeddings at one site, and fit its baselines."""

from collections.abc import Iterator

from fedbucket.comparisons.baselines.encoder import fit_baseline
from fedbucket.comparisons.evaluators.sums import SumEvaluator
from fedbucket.table_models.encoder.head import Head, embedded_rows
from fedbucket.table_models.encoder.site import EncoderSite
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.tables.rows.columns import Columns


class EncoderEvaluator(SumEvaluator):
    """Works on the site's embeddings, and embeds each test set once."""

    site: EncoderSite

    def __init__(self, kind: SumKind, site: EncoderSite) -> None:
        super().__init__(kind, site)
        self._test_sets: dict[str, Columns] = {}

    def list_scored_rows(self, test: str | None) -> Iterator[Columns]:
        if test is None:
            yield embedded_rows(self.table, self.site.split.held_out)
            return
        if test not in self._test_sets:
            (rows,) = super().list_scored_rows(test)  # a table in memory has only one part
            self._test_sets[test] = embedded_rows(self.table, self.site.embed(rows, test))
        yield self._test_sets[test]

    def _fit_rows(self, rows: Columns) -> Head | None:
        return fit_baseline(self.table, rows)
