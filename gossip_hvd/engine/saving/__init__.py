"""How is an engine's state saved, and checked before it is used again?"""
