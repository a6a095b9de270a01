"""The one command that measures the times of the manual, and writes its tables and plots."""
