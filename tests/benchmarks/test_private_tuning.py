"""The benchmark of private fine-tuning trains at the sites that its flags ask for."""

import json
import sys
from functools import partial
from types import SimpleNamespace

import pytest
import torch

import fedbucket
from benchmarks.training import private_tuning
from benchmarks.training.private_tuning import Job, divide

EXAMPLES = [{"row": row, "labels": row // 10} for row in range(40)]


class Classifier(torch.nn.Linear):
    """Has the interface of a Hugging Face classifier."""

    def forward(self, inputs, labels):
        logits = super().forward(inputs)
        return SimpleNamespace(logits=logits, loss=torch.nn.functional.cross_entropy(logits, labels))


def test_sites_get_different_examples_of_every_class():
    sites = divide(EXAMPLES, 5, 7, splits_classes=False)
    assert [len(site) for site in sites] == [7] * 5
    assert len({example["row"] for site in sites for example in site}) == 35
    assert all({example["labels"] for example in site} == {0, 1, 2, 3} for site in sites)


def test_split_sites_share_no_class():
    sites = divide(EXAMPLES, 2, 20, splits_classes=True)
    assert [{example["labels"] for example in site} for site in sites] == [{0, 2}, {1, 3}]


def test_too_few_examples_are_refused():
    with pytest.raises(SystemExit, match="--sites 10 leaves a site 4 examples, expected 5"):
        divide(EXAMPLES, 10, 5, splits_classes=False)


@pytest.mark.parametrize("flag", ["--sites", "--site-size", "--runs"])
def test_a_count_of_zero_is_refused(flag, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["private_tuning", "opinions", flag, "0"])
    with pytest.raises(SystemExit):
        private_tuning.main()
    assert f"{flag} is 0, expected at least 1" in capsys.readouterr().err


@pytest.mark.lengthy
def test_flags_reach_the_study(monkeypatch, capsys):
    seeds = []
    site_sizes = []

    def build_job(num_sites, site_size, seed):
        seeds.append(seed)
        examples = [{"inputs": torch.eye(2)[row % 2], "labels": torch.tensor(row % 2)} for row in range(100)]
        sites = divide(examples, num_sites, site_size, splits_classes=False)
        return Job(partial(Classifier, 2, 2), lambda model: model, sites, examples)

    def record_sites(model, sites, **options):
        site_sizes.append([len(examples) for examples in sites.values()])
        return SimpleNamespace(model=lambda: model)

    monkeypatch.setitem(private_tuning.JOBS, "opinions", build_job)
    monkeypatch.setattr(fedbucket, "simulate", record_sites)
    monkeypatch.setattr(sys, "argv", ["private_tuning", "opinions", "--sites", "11", "--site-size", "6", "--runs", "2"])
    private_tuning.main()

    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert site_sizes == [[6] * 11] * 2
    assert seeds == [0, 1]
    assert [(line["sites"], line["seed"]) for line in lines] == [(11, 0), (11, 1)]
