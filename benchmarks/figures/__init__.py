"""The one command that measures every time in docs/results.md, and writes its tables and plots."""
