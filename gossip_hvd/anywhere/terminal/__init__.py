"""What does a machine's terminal show at the start, during transfers and while it trains?"""
