"""Models that predict the workers' step times.

References:
    Teng, Wood: High Throughput Synchronous Distributed SGD, arXiv 1803.04209, for predicting the
    next round, and for smoothing as what to compare with.
    Krishnan, Shalit, Sontag: Structured inference networks for nonlinear state space models, arXiv
    1609.09869; Kingma, Welling: Auto-encoding variational Bayes, arXiv 1312.6114: the network.
    Rabiner: A tutorial on hidden Markov models, Proc. IEEE 77, 1989, section III: the chains.
    Herbster, Warmuth: Tracking the best expert, Machine Learning 32, 1998: `Experts`.
"""
