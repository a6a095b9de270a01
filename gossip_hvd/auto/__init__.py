"""How does a job choose its exchange: by default, and with ``method="auto"`` or ``recipe="auto"``?

Read ``policy.py`` first. It is a pure function, which ``tuner.py`` calls with what the ranks have
agreed on. The engine knows a tuner only as its base class, ``engine/fixed_options.py``.

    candidates.py                 what a job may run
    choices.py, steps_needed.py   the options that are advised, and the further steps of each
    policy.py                     which candidate is tried, and which is kept
    rule.py, probing.py           which of several is taken; how often times are compared
    tuner.py, votes.py            time the rounds, let the ranks vote, and apply the result
    model_group.py                the job's other models, whose rounds hold up the same program
    step_times/                   the step of each candidate: measured, or else predicted
    sampling/, guards/            look at the steps, for what forbids gossip or few bits
    findings.py, evidence.py      what they have found
    ratio_policy.py, ratio_tuner.py   ``compression_ratio="auto"``
    last_resort.py                when a trainer takes the sparse recipe
    saved_choice.py               the choice in a checkpoint
    announcer.py, messages.py, savings.py   what the user is told
"""
