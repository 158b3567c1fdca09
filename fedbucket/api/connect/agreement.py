"""Check that a site's own training script trains and ties the same tensors as the other sites.

A *tied* tensor is shared between layers.

Under secure aggregation, each site adds only a share of the noise. A site that left out a tensor, or gave two tensors
the same noise, would weaken the guarantee of all other sites. Unlike a task, a script is not pinned by a digest, so the
study's settings state which tensors are trained and tied.
"""

import json
from collections.abc import Collection, Mapping

from fedbucket.networks.tasks.tensor_roles import group_tied_names
from fedbucket.protocol.errors import TaskError
from fedbucket.wording import join_first_few


def require_trained(trained: Collection[str], agreed: Collection[str]) -> None:
    """Raise TaskError unless the script has a gradient for every tensor that the study trains."""
    missing = sorted(set(agreed) - set(trained))
    if missing:
        names = join_first_few([repr(name) for name in missing], most=6)
        raise TaskError(
            f"the study trains {names}, for which this script has no gradient. All "
            "sites must train the same tensors. If these are frozen or are buffers, the coordinator creates the study "
            "with `--untrained PATTERN` or with fedbucket.new_from_model(). Nothing was charged or sent"
        )


def describe_undeclared_ties(first_names: Mapping[str, str]) -> str:
    """Return the message for a model whose tied weights differ from the settings.

    Args:
        first_names: maps each alias of a tied weight to that weight's first name.
    """
    groups = json.dumps(group_tied_names(first_names), ensure_ascii=False)
    return f"this model's tied weights differ from the study's. It needs a study with `tied = {groups}` in [train]"
