"""The adapters for Hugging Face's trainers, Lightning and Accelerate; each builds on ``ddp``."""
