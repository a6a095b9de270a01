"""Seconds to all-reduce's final loss: steps from whole simulated runs, times a measured step."""
