"""FedAvg's local epochs, without per-example clipping. Start at `fedavg_update`."""
