"""Mapping over nested tensors keeps their containers."""

from collections import OrderedDict, defaultdict
from functools import partial

import pytest
import torch

from fedbucket.networks.pytorch.data.structures import map_tensors


@pytest.mark.parametrize("key", ["logits", 0])
@pytest.mark.parametrize("make_dict", [OrderedDict, partial(defaultdict, list)])
def test_a_dict_subclass_keeps_its_class_and_keys(make_dict, key):
    original = make_dict({key: torch.tensor(1)})
    mapped = map_tensors(torch.neg, original)
    assert type(mapped) is type(original)
    assert mapped == {key: -1}
    assert original == {key: 1}
