"""How long is a step with each candidate?

round_timer.py, processor.py   the times of one step on one rank
step_window.py                 the last steps with one candidate
measurements.py                the records that ranks vote on
estimates.py, step_time.py     predict the candidates that were not measured
stragglers.py, pace.py         what late machines add to that time
"""
