"""The demo's sites and their held-out rows."""

import numpy as np
from click.testing import CliRunner

from examples.demo import __main__ as demo


def test_each_site_is_scored_on_test_images_in_its_own_class_mix():
    sites, test = demo.partition_data(0)
    assert len(sites) == 20
    site_sizes = [len(site) for site in sites.values()]
    assert round(np.mean(site_sizes)) == 67  # three quarters of the 1,797 digits, divided among 20 sites
    for site in sites.values():
        held_out = demo.match_class_mix(test, site)
        site_shares = np.bincount(site.targets, minlength=10) / len(site)
        held_out_shares = np.bincount(held_out.targets, minlength=10) / len(held_out)
        assert np.abs(site_shares - held_out_shares).max() < 0.02
        assert len(np.unique(held_out.inputs, axis=0)) == len(held_out)


def test_demo_does_not_overwrite_another_run(tmp_path):
    (tmp_path / "federation/clients").mkdir(parents=True)
    (tmp_path / "federation/clients/client-01.toml").touch()
    result = CliRunner().invoke(demo.main, ["--out", str(tmp_path)])
    assert result.exit_code == 1
    assert "--out" in result.output
    assert [path.name for path in tmp_path.rglob("*.*")] == ["client-01.toml"]
