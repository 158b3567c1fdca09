"""A plain PyTorch script that takes part through `fedbucket.connect`, alone or under torchrun."""
