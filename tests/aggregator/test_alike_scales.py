"""Alike columns, such as pixels, get one scale."""

import numpy as np
import pytest

from fedbucket.aggregator.strategies.tuning.scale_estimates import equalise_scales
from fedbucket.client.privacy.input_statistics import classify_sizes
from fedbucket.protocol.added_scaling import FirstLook, Size
from fedbucket.protocol.scales import Status


def equalise(typical, scale, status, alike=21):
    scales = np.array([*typical * np.geomspace(0.5, 2, alike), scale])
    return equalise_scales(scales, np.array([*[Status.FITTED] * alike, status]))


def test_noisy_scales_become_one_and_cover_an_unseen_column():
    scales, statuses = equalise(6, 1, Status.UNKNOWN)
    assert scales == pytest.approx(6)
    assert set(statuses) == {Status.FITTED}


@pytest.mark.parametrize(
    ("typical", "scale", "status"), [(1000, 1, Status.UNKNOWN), (2, 1, Status.INDICATOR), (6, 900, Status.FITTED)]
)
def test_another_kind_of_column_keeps_its_scale(typical, scale, status):
    scales, statuses = equalise(typical, scale, status)
    assert (scales[-1], statuses[-1]) == (scale, status)


def test_a_narrow_table_keeps_its_scales():
    scales, _ = equalise(6, 1, Status.UNKNOWN, alike=5)
    assert len(set(scales)) == 6


@pytest.mark.parametrize(("version", "size"), [(1, Size.LARGE), (2, Size.USUAL)])
def test_only_a_new_study_leaves_inputs_within_the_cut_alone(version, size):
    look = FirstLook(layers=("0.input_scaling",), version=version)
    assert classify_sizes(look, [np.full((1, 1, 1), 5.5)]).argmax() == size
