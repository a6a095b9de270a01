"""A step with all 25.6 million weights of ResNet-50, which shows what each weight costs."""
