"""Does the program rely on something that holds with Horovod, and not here?

``checks.CHECKS`` lists the checks, each of which subscribes to a model's ``StepSampler``.
Those whose findings limit a job's choice of exchange are in ``auto/guards/``.
``replicas`` checks invariants; each other file finds one kind of mistake that breaks none of them.
They only read and warn, and never make a step wait for another rank. An error in a check disables
only that check.
"""
