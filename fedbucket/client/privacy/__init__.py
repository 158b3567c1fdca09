"""Differential privacy at the client: clipping, the Ornstein-Uhlenbeck noise, and accounting."""
