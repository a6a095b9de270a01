"""Gossip for a training loop that uses Accelerate.

- ``attaching.py`` has ``attach``, and ties the accelerator's checkpoints and trackers to the job.
- ``data.py`` divides the training data among machines that meet by address.
- ``older_class.py`` has ``GossipAccelerator``, which trains without DDP under ``horovodrun``.
"""
