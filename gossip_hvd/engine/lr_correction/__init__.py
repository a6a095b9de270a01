"""Computes the factor by which gossip's steps are shorter than those of all-reduce; no I/O.

A node's gradient gᵢ is noisier than the mean gradient of all nodes. An optimizer that divides by
the gradient's size, as Adam does, therefore takes steps whose mean over the nodes is too short, by

    r = √( mean |gᵢ|² / |mean gᵢ|² ),        1 ≤ r ≤ √n  on n nodes.

``lr_correction=True`` multiplies the learning rate by such a factor during ``step``.

    response.py    which parameters and options of an optimizer the factor applies to
    history.py     how the running optimizer's step depends on its gradient and its state
    sample.py      the few values that a node reports of one step
    factor.py      the factor from the samples of all nodes, and when it is measured

``engine/factor_exchange.py`` sends the samples, and the adapters apply the factor.
"""
