"""examples/own_loop/train.py trains the same weights in one process and under torchrun."""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from examples.own_loop import train
from fedbucket.local.emulators.hosts.ports import free_port
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import Federation, run_successfully
from tests.support.patience import WAIT_TIMEOUT


@pytest.mark.slow
def test_two_ranks_submit_what_one_process_would_train(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    train.main(tmp_path / "first.npz")  # given an .npz path, the script only writes the initial weights
    with np.load(tmp_path / "first.npz") as initial:
        federation = Federation(tmp_path, initial=dict(initial))
    # Train north's first round in this process, as the reference for north's upload under torchrun.
    model = train.build_model()
    model.load_state_dict(next(federation.connect("north").rounds()).state_dict())
    train.train(model, train.read_rows("north"))
    torchrun = [
        "torch.distributed.run",
        "--nproc-per-node=2",
        "--master-addr=127.0.0.1",
        f"--master-port={free_port()}",
    ]
    command = [sys.executable, "-m", *torchrun, train.__file__, federation.file("north")]
    with ThreadPoolExecutor() as pool:
        ranks = pool.submit(subprocess.run, command, capture_output=True, text=True, timeout=WAIT_TIMEOUT)
        for client in ("south", "west"):
            pool.submit(train.main, federation.file(client))
        while not ranks.done():
            federation.sweep()
            time.sleep(0.2)
        # After a failure, stop the study. Otherwise the other sites' scripts would wait forever.
        if ranks.exception() or ranks.result().returncode:
            run_successfully("stop", federation.bucket.url, "--yes")
    assert ranks.result().returncode == 0, ranks.result().stderr
    assert float(ranks.result().stdout.split()[-1]) > 0.9  # the script prints its accuracy last
    for name, array in layout.load(federation.upload()).items():
        np.testing.assert_allclose(array, model.state_dict()[name].numpy(), atol=1e-3)
