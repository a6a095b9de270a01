"""Gossip for Hugging Face's ``Trainer`` and all trainers that derive from it.

- ``trainer.py`` has ``attach``, and the methods of the trainer that it overrides.
- ``run.py`` follows one call of ``train``, and asks the job what to do after each step.
- ``data.py`` divides the training data among the machines.
- ``same_batch.py`` divides the steps of one machine among them instead.
- ``speeds.py`` gives a slower machine fewer samples in a step.
- ``resuming.py`` lets the trainer go on at another machine's step.
- ``logs.py`` makes the trainer log once for the job, with the numbers of all machines.
"""
