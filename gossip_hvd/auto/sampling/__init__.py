"""Measures a model's steps for subscribers, such as the checks and ``lr_correction``.

samples.py, hyperparameters.py   what a framework reads, in its ``checked_steps.py``
sampler.py                       gives that to the subscribers that want it
gathering.py                     collects the sampled steps of all nodes on rank 0
windows.py                       times steps for the status of ``run``
"""
