"""Reports which versions are installed and how they were built, and tests them on a few ranks."""
