"""Gossip for a training loop that uses Accelerate.

- ``attaching.py`` has ``attach``, and ties the accelerator's checkpoints and trackers to the job.
- ``data.py`` divides the training data among machines that meet by address.
- ``horovod_backend.py`` lets Accelerate run under ``horovodrun``, without DDP.
- ``older_class.py`` has ``GossipAccelerator``, which attaches in ``prepare`` on that backend.
  ``unprepared.py`` finds the optimizers that its programs do not prepare.
"""
