"""Secure aggregation: the computations that the masking clients and the unmasking parent share.

Client i uploads y_i = x_i + PRG(b_i) + Σ_{i<j} PRG(k_ij) − Σ_{i>j} PRG(k_ij), in integers modulo 2³² or 2⁶⁴. In the sum
over a cohort, the masks of pairs within it cancel. The members' own masks b_i, and those of pairs with an absent
client, are reconstructed from shares, which the clients reveal for only one cohort per round (Bonawitz et al.,
"Practical Secure Aggregation for Privacy-Preserving Machine Learning", CCS 2017). docs/specification/format.md
specifies the bytes.
"""
