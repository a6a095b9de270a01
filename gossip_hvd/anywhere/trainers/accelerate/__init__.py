"""Gossip for a training loop that uses Accelerate.

- ``attaching.py`` has ``attach``, and ties the accelerator's checkpoints and trackers to the job.
- ``data.py`` divides the training data among machines that meet by address.
- ``ranks.py`` tells Accelerate its new ranks when a job of ``launch`` loses a node.
- ``schedule.py`` carries a schedule between machines with different numbers of ranks.
"""
