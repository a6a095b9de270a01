"""The headline of README: whole runs on two hosts, by the wall clock, to one target loss."""
