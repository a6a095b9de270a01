"""How do the training loops of all machines become one loop?

A trainer's adapter, or a script's ``gossip.steps``, reports its events to a ``TrainingLoop``.
"""
