"""Which options should a job use?

Measurements go in, and a decision comes out. Nothing here reads a clock, sends a message or knows
an engine; ``engine/autotune/`` does the measuring. Read ``policy.py`` first.

    policy.py                     the trials of ``method="auto"`` and ``recipe="auto"``
    forecast.py                   the same policy, for ``plan``, ``bench``, ``report`` and notices
    config.py                     the candidates
    choices.py, steps_needed.py   the options that are advised, and the further steps of each
    measurements.py               the records that ranks measure and vote on
    findings.py                   what the checks have found out about the script and its data
    estimates.py, step_time.py    the step of each candidate: measured, or else predicted
    stragglers.py, pace.py        what late machines add to that time
    rule.py, probing.py           which of several candidates is taken; how often times are compared
    ratio_policy.py               when ``compression_ratio="auto"`` changes the ratio
    messages.py                   what the job says of its choice
"""
