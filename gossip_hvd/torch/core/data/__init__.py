"""``BalancedDataLoader``, and the way in which all samplers of this library divide an epoch."""
