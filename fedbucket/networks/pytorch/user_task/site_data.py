"""Locate and load a client's training examples, and keep a small data set in memory between rounds."""

from pathlib import Path
from typing import Any

from torch.utils.data import Dataset

from fedbucket.client.data import client_source
from fedbucket.networks.pytorch.checks.examples import training_data
from fedbucket.networks.pytorch.data.batches import nested_in_memory
from fedbucket.networks.pytorch.data.structures import list_tensors
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.settings import ClientSettings, FederationSettings


class SiteData:
    """The training data of one client.

    Args:
        folder: the folder that the data's path is relative to.
        download_folder: where data from a bucket are stored.
        cache_bytes: the maximum size of a data set that is kept in memory; 0 if the data may change between rounds.
    """

    def __init__(self, client: ClientSettings, folder: Path, download_folder: Path | None, cache_bytes: int) -> None:
        self._client = client
        self._folder = folder
        self._download_folder = download_folder
        self._cache_bytes = cache_bytes
        self._cached_source: str | None = None
        self._cached_examples: Dataset[Any] | None = None

    def find_source(self) -> str:
        """Return the `source` argument of the task's data()."""
        if self._cached_source is not None:
            return self._cached_source
        return client_source(self._folder, self._client, self._download_folder)

    def load_examples(self, task: Task, source: str, settings: FederationSettings | None = None) -> Dataset[Any]:
        """Return all training examples, including any beyond the declared number."""
        if self._cached_examples is not None and source == self._cached_source:
            return self._cached_examples

        # Under DP, an empty table must not raise: the failure would reveal whether it has any usable row.
        is_private_table = settings is not None and settings.uses_dp and settings.table is not None
        examples = training_data(task, source, self._folder, may_be_empty=is_private_table)
        if self._fits_cache(examples):
            self._cached_source = source
            self._cached_examples = examples
        return examples

    def _fits_cache(self, examples: Dataset[Any]) -> bool:
        if not self._cache_bytes:
            return False
        tensors = nested_in_memory(examples)
        if tensors is None:  # the rows are loaded on demand, or differ in shape
            return False
        data_bytes = sum(tensor.nbytes for tensor in list_tensors(tensors))
        return data_bytes <= self._cache_bytes
