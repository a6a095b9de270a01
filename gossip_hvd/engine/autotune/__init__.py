"""What do a job's steps wait for, and how does it change its options while it runs?

This folder measures, votes and applies; ``tuning/`` decides. Every engine has one ``Tuner``, which
runs and times its rounds. The other files are its instruments:

    round_timer.py, processor.py   the times of one step on one rank
    step_window.py                 the last steps with one candidate
    votes.py                       how all ranks get the same numbers
    model_group.py                 the job's other models, whose rounds hold up the same program
    saved_choice.py                the choice in a checkpoint
    announcer.py                   what the user is told
    ratio_tuner.py                 the probes of ``compression_ratio="auto"``
"""
