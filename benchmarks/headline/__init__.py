"""The headline of README: whole fine-tunings of distilgpt2 on two simulated hosts.

- ``task.py`` has the data, the schedule and the steps at which the model is checked.
- ``entrants.py`` says who takes part, and ``tuning.py`` chooses their settings.
- ``fine_tune.py`` is the program of every host, and ``baselines.py`` what the others add to it.
- ``whole_run.py`` starts one run, and ``report.py`` writes the table and the picture.
"""
